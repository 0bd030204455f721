# shellcheck shell=bash
# End a login after 15 minutes at the prompt. A running command is not interrupted.
if [ -n "${BASH-}" ] && [ -n "${PS1-}" ] && [ -z "${TMOUT-}" ]; then
    declare -xr TMOUT=900
fi
