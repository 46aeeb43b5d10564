-- Settings for the staging cluster, which deploy.sh deploys.
local settings = dofile "base.lua"
settings.jobs[1].argv = { "report", "--no-mail" }
return settings
