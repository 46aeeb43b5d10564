-- Settings for the production cluster, which deploy.sh deploys.
local settings = dofile "base.lua"
settings.jobs[1].schedule = "@hourly"
return settings
