-- moonkeeper completion: generates shell completion scripts. Subcommands and actions come from the
-- subcommand table; flags are extracted from the help output at completion time.
local cli = require "moonkeeper.cli"

local BASH = [=[
# bash completion: eval "$(moonkeeper completion bash)"
_moonkeeper() {
    local word=${COMP_WORDS[COMP_CWORD]} subcommand=${COMP_WORDS[1]}
    COMPREPLY=()
    if [ "$COMP_CWORD" -eq 1 ]; then
        COMPREPLY=($(compgen -W "@names@" -- "$word"))
        return
    fi
    if [ "${word#-}" != "$word" ]; then
        COMPREPLY=($(compgen -W "$("$1" help "$subcommand" 2>/dev/null |
            grep -o -- '--[a-z][a-z-]*' | sort -u)" -- "$word"))
        return
    fi
    case $COMP_CWORD,$subcommand in
    @cases@
    2,help) COMPREPLY=($(compgen -W "@names@" -- "$word")) ;;
    esac
}
complete -o default -F _moonkeeper moonkeeper]=]

local ZSH = [=[
#compdef moonkeeper
# zsh completion: eval "$(moonkeeper completion zsh)"
_moonkeeper() {
    local -a subcommands flags
    subcommands=(
        @summaries@
    )
    if (( CURRENT == 2 )); then
        _describe subcommand subcommands
        return
    fi
    if [[ $words[CURRENT] == -* ]]; then
        flags=(${(f)"$($words[1] help $words[2] 2>/dev/null |
            grep -o -- '--[a-z][a-z-]*' | sort -u)"})
        compadd -- $flags
        return
    fi
    case $CURRENT,$words[2] in
    @cases@
    3,help) _describe subcommand subcommands ;;
    *) _files ;;
    esac
}
compdef _moonkeeper moonkeeper]=]

local SHELLS = {
  bash = { template = BASH, case = '2,%s) COMPREPLY=($(compgen -W "%s" -- "$word")) ;;' },
  zsh = { template = ZSH, case = "3,%s) compadd -- %s ;;" },
}

local function quote(text) return "'" .. text:gsub("'", [['\'']]) .. "'" end

-- Extracts "get put del" from a synopsis such as "kv get|put|del ...". Returns nil if there are no actions.
local function extract_actions(synopsis)
  local choices = synopsis:match "^%S+ (%S*|%S*)"
  return choices and choices:gsub("[|%[%]]", " ")
end

local function run(args)
  local shell = SHELLS[args[1]]
    or cli.usage_error(('unsupported shell "%s": must be bash or zsh'):format(args[1]))
  local names, summaries, cases = {}, {}, {}
  for i, subcommand in ipairs(cli.subcommands()) do
    names[i], summaries[i] = subcommand.name, quote(subcommand.name .. ":" .. subcommand.summary)
    local actions = extract_actions(subcommand.synopsis)
    if actions then cases[#cases + 1] = shell.case:format(subcommand.name, actions) end
  end
  local script = shell.template:gsub("@(%a+)@", {
    names = table.concat(names, " "),
    summaries = table.concat(summaries, "\n        "),
    cases = table.concat(cases, "\n    "),
  })
  print(script)
end

return {
  synopsis = "completion bash|zsh", min = 1, run = run,
  about = 'Print a shell completion script:\n  eval "$(moonkeeper completion bash)"',
}
