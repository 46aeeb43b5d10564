-- moonkeeper completion: generates shell completion scripts from the declarations of the
-- subcommands.
local cli = require "moonkeeper.cli"

-- Both shells run this code. They complete file names if there are no candidates. run() fills in
-- each @name@.
local COMMON = [=[
# Sets `words_next` to the words that can follow the command $1. Also sets `flags`, and `value_flags` to
# the flags that take a value. After an operand, the flags of the command remain in effect.
_moonkeeper_select() {
    case $1 in
    @cases@
    *) words_next= ;;
    esac
}

# Takes the current word and the arguments that precede it. Sets `candidates` and `command`.
_moonkeeper_find_candidates() {
    local current=$1 word is_value= words_next flags value_flags
    shift
    candidates= command=moonkeeper
    _moonkeeper_select "$command"
    for word in "$@"; do
        if [[ $word == [=:]* ]]; then
            is_value=1 # bash splits --flag=VALUE and HOST:PORT into three words.
        elif [[ -n $is_value ]]; then
            is_value=
        elif [[ $word == -- ]]; then
            return
        elif [[ " $value_flags @global_value_flags@ " == *" $word "* ]]; then
            is_value=1
        elif [[ $word != -* ]]; then
            command="$command $word"
            _moonkeeper_select "$command"
        fi
    done
    if [[ -n $is_value ]]; then
        return
    elif [[ $current == -* ]]; then
        candidates="$flags @global_flags@"
    else
        candidates=$words_next
    fi
}
]=]

local BASH = [=[
# bash completion: eval "$(moonkeeper completion bash)"

]=] .. COMMON .. [=[

_moonkeeper() {
    local candidates command current=${COMP_WORDS[COMP_CWORD]}
    _moonkeeper_find_candidates "$current" "${COMP_WORDS[@]:1:COMP_CWORD-1}"
    COMPREPLY=($(compgen -W "$candidates" -- "$current"))
}
complete -o default -F _moonkeeper moonkeeper]=]

local ZSH = [=[
#compdef moonkeeper
# zsh completion: eval "$(moonkeeper completion zsh)"

]=] .. COMMON .. [=[

_moonkeeper() {
    local candidates command
    local -a subcommands=(
        @summaries@
    )
    _moonkeeper_find_candidates "$words[CURRENT]" "${(@)words[2,CURRENT-1]}"
    if [[ -n $candidates && $command == moonkeeper && $words[CURRENT] != -* ]]; then
        _describe subcommand subcommands
    else
        compadd -- ${=candidates} || _files
    fi
}

# When this file is loaded from $fpath, it is the body of the first call.
if [[ $funcstack[1] == _moonkeeper ]]; then
    _moonkeeper "$@"
else
    compdef _moonkeeper moonkeeper
fi]=]

local TEMPLATES = { bash = BASH, zsh = ZSH }

-- Returns the text as a single-quoted shell word.
local function quote(text)
  return "'" .. text:gsub("'", [['\'']]) .. "'"
end

local function join_names(list)
  local names = {}
  for i, element in ipairs(list) do
    names[i] = element.name
  end
  return table.concat(names, " ")
end

-- Returns the long form of every flag, and all forms of the flags that take a value.
local function join_flags(flags)
  local all = {}
  local with_value = {}
  for i, flag in ipairs(flags) do
    all[i] = "--" .. flag.name
    if flag.value_name then
      table.insert(with_value, all[i])
      if flag.letter then
        table.insert(with_value, "-" .. flag.letter)
      end
    end
  end
  return table.concat(all, " "), table.concat(with_value, " ")
end

local function format_case(command, words_next, flags)
  return ("'%s') words_next='%s' flags='%s' value_flags='%s' ;;"):format(
    command,
    words_next,
    join_flags(flags)
  )
end

-- Returns the branches of the `case` statement in _moonkeeper_select(): one for the program itself,
-- and one for each subcommand and action.
local function list_cases(subcommands)
  local names = join_names(subcommands)
  local cases = { format_case("moonkeeper", names, { { name = "version" } }) }
  for _, subcommand in ipairs(subcommands) do
    local command = "moonkeeper " .. subcommand.name
    local words_next = subcommand.keywords or join_names(subcommand.actions)
    if subcommand.name == "help" then
      words_next = names .. " " .. join_names(cli.topics())
    end
    table.insert(cases, format_case(command, words_next, subcommand.flags))
    for _, action in ipairs(subcommand.actions) do
      table.insert(
        cases,
        format_case(command .. " " .. action.name, action.keywords or "", action.flags)
      )
    end
  end
  return cases
end

local function run(args)
  local template = TEMPLATES[args[1]]
  if not template then
    cli.usage_error(('unsupported shell "%s": must be bash or zsh'):format(args[1]))
  end
  local subcommands = cli.subcommands()
  local summaries = {}
  for i, subcommand in ipairs(subcommands) do
    summaries[i] = quote(subcommand.name .. ":" .. subcommand.summary)
  end
  -- Every subcommand lists the same global flags.
  local global_flags, global_value_flags = join_flags(subcommands[1].global_flags)
  local script = template:gsub("@([%a_]+)@", {
    cases = table.concat(list_cases(subcommands), "\n    "),
    global_flags = global_flags,
    global_value_flags = global_value_flags,
    summaries = table.concat(summaries, "\n        "),
  })
  io.write(script, "\n")
end

return {
  synopsis = "completion bash|zsh",
  min = 1,
  run = run,
  keywords = cli.keywords(TEMPLATES),
  about = 'Print a shell completion script:\n  eval "$(moonkeeper completion bash)"',
}
