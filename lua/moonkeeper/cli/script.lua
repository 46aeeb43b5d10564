-- Helpers for the subcommands of a bundled script. The subcommands find its keys under the prefix
-- that the option --prefix selects, because a script can be deployed several times.

-- Returns the helpers for the script whose default prefix is given. `flags` are the flags of a
-- subcommand.
return function(default)
  local script = {}

  script.PREFIX_FLAG =
    { "prefix", "PREFIX", ("key prefix of the app (default: %s)"):format(default) }

  function script.prefix(flags)
    return flags.prefix or default
  end

  -- Returns PREFIX/PATH, which is a key or the name of a control record.
  function script.key(flags, path)
    return script.prefix(flags) .. "/" .. path
  end

  -- Returns a command line that applies to the same deployment.
  function script.format_command(flags, command)
    if script.prefix(flags) == default then
      return command
    end
    return command .. " --prefix " .. flags.prefix
  end

  return script
end
