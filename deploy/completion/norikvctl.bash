# bash completion of norikvctl
_norikvctl() {
    local word=${COMP_WORDS[COMP_CWORD]} command=${COMP_WORDS[1]} words=
    if [ "$COMP_CWORD" -eq 1 ]; then
        words="put get delete status nodes shards ok-to-stop transfer move remove snapshot backup restore operations user inspect help --help --version"
    elif [ "$COMP_CWORD" -eq 2 ] && [ "$command" = inspect ]; then
        words="sst manifest shard log"
    elif [ "$COMP_CWORD" -eq 2 ] && [ "$command" = backup ]; then
        words="create list show verify delete resume-deletion schedule"
    elif [ "$COMP_CWORD" -eq 2 ] && [ "$command" = user ]; then
        words="add set list rotate remove"
    elif [ "$COMP_CWORD" -eq 2 ] && [ "$command" = help ]; then
        words="put get delete status nodes shards ok-to-stop transfer move remove snapshot backup restore operations user inspect"
    elif [ "${COMP_WORDS[COMP_CWORD - 1]}" = --consistency ]; then
        words="lease linearizable bounded_staleness stale_ok"
    elif [ "${COMP_WORDS[COMP_CWORD - 1]}" = --by ]; then
        words="node"
    elif [[ $word == -* ]]; then
        case $command in
        put) words="--ttl --if-version --key-base64" ;;
        get) words="--consistency --key-base64" ;;
        delete) words="--if-version --key-base64" ;;
        status) words="--watch --http" ;;
        nodes) words="--watch" ;;
        shards) words="--watch --by" ;;
        ok-to-stop) words="--wait" ;;
        transfer) words="--from --to" ;;
        backup) words="--no-wait --shards --verify --keep-last --keep-daily --keep-weekly" ;;
        restore) words="--prefix --start --end --to-prefix --skip-corrupt --no-wait" ;;
        operations) words="--cancel" ;;
        user) words="--read --write --admin --certificate" ;;
        inspect) words="--entries --values --full-keys --check" ;;
        esac
        if [ "$command" != inspect ]; then
            words="$words --addr --timeout --json --tls --ca-file --cert-file --key-file --token-file --secret-file"
        fi
        words="$words --help"
    elif [ "$command" = inspect ] || [[ ${COMP_WORDS[COMP_CWORD - 1]} == --*-file ]]; then
        mapfile -t COMPREPLY < <(compgen -f -- "$word")
        return
    fi
    mapfile -t COMPREPLY < <(compgen -W "$words" -- "$word")
}
complete -o filenames -F _norikvctl norikvctl
