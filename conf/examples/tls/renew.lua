-- A job for bundled:cron that renews the pair of tls.lua every month. Add it to your cron settings.
-- `issue-certificate` stands for your program that writes fullchain.pem and privkey.pem. Install
-- it, publish.sh and jq on every host. The job runs as root, because only root and the node's own
-- account can run `moonkeeper propose` without a token.
return {
  jobs = {
    {
      name = "renew",
      schedule = "@monthly",
      user = "root",
      retries = 2,
      argv = {
        "sh",
        "-ec",
        [[
    directory=$(mktemp -d)
    trap 'rm -rf "$directory"' EXIT
    cd "$directory"
    issue-certificate
    sh /usr/local/bin/publish.sh
  ]],
      },
    },
  },
}
