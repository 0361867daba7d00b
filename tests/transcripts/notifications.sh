# Hooks for people. $RECEIVER is an HTTP and SMTP server, and the node finds its sendmail in $PROGRAMS.
$ exec 2>&1; cd "$SCRATCH"; coproc /usr/bin/python3 "$RECEIVER"; read -r http smtp <&"$COPROC"
$ next() { read -r -t 120 line <&"$COPROC"; jq -r "$1" <<< "$line"; }
$ touch '<!here>&@everyone*'; blixard plan create nightly "dir=$PWD/<!here>&@everyone*/saved"
blixard: warning: damaged chunks would go unnoticed...
blixard: warning: it has no every=, and no recent backup...
$ fail() { blixard hook set chat "$@"; blixard plan run nightly 2> /dev/null || :; }
$ blixard hook create chat url=http://127.0.0.1:$http allow-private=yes events=plan.backup-failed
blixard: warning: plan.backup-failed covers neither a backup that is late nor...
1
$ fail format=text; next '."content-type", (.body | rtrimstr("\n"))'
text/plain; charset=utf-8
...: Backup plan nightly could not make a backup: ...<!here>&@everyone*...
$ fail format=ntfy; next '."x-title", ."x-priority"'
...: Backup plan nightly could not make a backup
high
$ fail format=slack; next '.body | fromjson | .text, .mrkdwn, .link_names'
...&lt;!here&gt;&amp;@everyone*...
false
false
$ fail format=discord; next '.body | fromjson | .content, .allowed_mentions.parse'
...\<!here\>&\@everyone\*...
[]

$ printf '#!/bin/sh\nexec msmtp --host=127.0.0.1 --port=%s --from=node@lab.invalid "$@"\n' $smtp > "$PROGRAMS/sendmail"
$ chmod +x "$PROGRAMS/sendmail"; fail format=text url=mailto:ann@lab.invalid,root
$ next '.recipients[], .subject, (.body | rtrimstr("\r\n"))'
ann@lab.invalid
root
...: Backup plan nightly could not make a backup
...<!here>&@everyone*...
$ blixard hook set chat url=mailto:-oQ/tmp
blixard: ...write mailto:ann@example.org...
[exit 1]
$ exec {COPROC[1]}>&-; wait
