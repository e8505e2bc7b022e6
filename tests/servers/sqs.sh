# shellcheck shell=bash
# SQS, as ministack emulates it. Sourced by tests/services.

SQS_REQUIREMENTS=$(dirname "$SELF")/servers/sqs/requirements.txt

sqs_packages() { python3 -m pip --version >/dev/null 2>&1 || echo python3-pip; }
sqs_folder() { cached sqs "$SQS_REQUIREMENTS"; }
sqs_installed() { [ -d "$(sqs_folder)" ] && command -v python3 >/dev/null; }
sqs_fetch() {
    local folder
    folder=$(sqs_folder)
    say "fetching the emulator of SQS into $folder"
    fill "$folder" python3 -m pip install -q --disable-pip-version-check --no-deps --no-compile --only-binary :all: \
        --target . -r "$SQS_REQUIREMENTS" ||
        fail "pip could not fetch the emulator of SQS" \
            "give pip a way to its index (PIP_INDEX_URL, or ~/.config/pip/pip.conf); its output is in $folder.log"
}
sqs_ports() { echo http; }
sqs_start() { # messages are saved only on a graceful stop
    mkdir -p data
    # -S hides system packages. With Docker's client, the emulator would remove other instances' containers.
    launch sqs main env PYTHONPATH="$(sqs_folder)" BIND_HOST=127.0.0.1 MINISTACK_HOST=127.0.0.1 \
        GATEWAY_PORT="$(port sqs http)" SERVICES=sqs,sns IOT_MTLS_ENABLED=0 SFTP_ENABLED=0 LOG_LEVEL=WARNING \
        USE_SSL="${SERVICES_TLS:-0}" MINISTACK_SSL_CERT="$CERTIFICATES/server.pem" \
        MINISTACK_SSL_KEY="$CERTIFICATES/server.key" \
        PERSIST_STATE=1 STATE_DIR="$PWD/data" TMPDIR="$PWD/data" python3 -S -m ministack
}
sqs_ready() { listening "$(port sqs http)"; }
sqs_env() { echo "SQS_ENDPOINT=http://127.0.0.1:$(port sqs http)"; }
