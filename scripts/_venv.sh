# Sourced by the other scripts: changes to the project's folder and installs the project with an extra into .venv.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
unset PYTHONDONTWRITEBYTECODE # otherwise every process of a run compiles its imports again

ensure_venv() { # ensure_venv EXTRA
    local python="${PYTHON:-python3}" stamp wanted
    if ! "$python" -c 'import sys; sys.exit(sys.version_info < (3, 11))'; then
        echo "Tessera needs Python 3.11 or newer; set PYTHON to one (this is $("$python" --version 2>&1))." >&2
        exit 1
    fi
    [ -x .venv/bin/python ] || "$python" -m venv .venv
    wanted="$(cat pyproject.toml scripts/constraints.txt | cksum) $1"
    stamp=".venv/tessera-installed"
    if ! grep -qxF "$wanted" "$stamp" 2>/dev/null; then
        echo "Installing into .venv (a minute or more the first time) ..."
        _install --constraint scripts/constraints.txt --editable ".${1:+[$1]}"
        echo "$wanted" >>"$stamp"
        # Compiles what every process of a run imports, before several of them do it at the same time.
        (DS_ACCELERATOR=cpu .venv/bin/python -c 'import ray, torch, deepspeed, torch.distributed.checkpoint' >/dev/null 2>&1 &)
    fi
    export PATH="$PWD/.venv/bin:$PATH"
}

_install() { # with uv, which needs a quarter of pip's time, or else with pip
    local pip=(.venv/bin/python -m pip --disable-pip-version-check) settings
    if "${pip[@]}" install --quiet --no-compile uv; then
        settings="$("${pip[@]}" config list)" # uv does not read them by itself
        UV_DEFAULT_INDEX="${UV_DEFAULT_INDEX:-$(_setting index-url)}" \
            UV_INDEX="${UV_INDEX:-$(_setting extra-index-url)}" UV_INDEX_STRATEGY=unsafe-best-match \
            UV_FIND_LINKS="${UV_FIND_LINKS:-$(_setting find-links | tr ' ' ',')}" \
            .venv/bin/uv pip install --quiet --python .venv "$@" && return
    fi
    echo "uv cannot install it. Trying pip ..." >&2
    "${pip[@]}" install --quiet --no-compile "$@"
}

_setting() { # the first value of one of pip's settings, which `pip config list` shows as section.name='value'
    sed -n "/^[^=]*\.$1='/{s/^[^']*'\(.*\)'\$/\1/p;q;}" <<<"$settings"
}
