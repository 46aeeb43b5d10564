-- The settings of main.lua. Commands read them only with `-c settings.lua`.
return {
  interval_ms = 2000,
}
