# The tasks of docs/cluster/health.md, monitoring.md, history.md and webhooks.md. It follows services.sh.
$ image site 'mkdir www; echo ok >www/healthz' '"Cmd": ["busybox", "httpd", "-f", "-h", "/www"]'
$ blixard volume create data size=32M; up site web mount=data:/data

# The section's last command removes the check again.
$ follow cluster/health.md#give-a-vm-a-health-check; grep -E '^check(-every)? ' $SCRATCH/output
check http:80/healthz
check-every 5s
$ fails grep check= vms/web/spec
$ here='/check= /d' follow cluster/health.md#give-a-vm-a-health-check; blixard stop web >/dev/null
$ follow cluster/health.md#wait-until-a-vm-is-healthy; value vms/web health
healthy
$ follow cluster/health.md#restart-an-unhealthy-vm-automatically; grep -o on-unhealthy=restart vms/web/spec
on-unhealthy=restart
$ eventually grep ^file-systems vms/web/status; follow cluster/health.md#see-how-full-a-guests-file-systems-are
$ cat $SCRATCH/output
/=...% /data=...%
$ follow cluster/health.md#check-a-nodes-health
$ documented cluster/health.md#check-a-nodes-health | sed -n 's/^    \([a-z]\)/\1/p' | diff - $SCRATCH/output
$ follow cluster/health.md#check-the-clusters-health; cat $SCRATCH/output
health healthy

$ eventually grep '^1 ' nodes/alpha/vm-usage; follow cluster/monitoring.md#see-the-usage-of-the-last-hour
# The third column is the one that the command sorts by.
$ awk '{ print $1, $3 }' $SCRATCH/output | sort
1 ...
vm cpu
$ follow cluster/monitoring.md#metrics 1; grep -v '^#' $SCRATCH/output
blixard_node_quorum 1

$ blixard kill web >/dev/null; blixard run -- true >/dev/null 2>&1; cat sync >/dev/null
$ echo 'select distinct name from vm_runs' >$SCRATCH/home/report.sql
$ follow cluster/history.md#query-the-history; cat $SCRATCH/output $SCRATCH/home/report.csv
user  count(*)  sum(cpu_seconds)
root  1  ...
name
web
$ follow cluster/history.md#report-each-users-usage; grep -E '^(user|root)' $SCRATCH/output
user  cpu_hours  gib_hours ...
root ...
user,cpu_hours,gib_hours,...
...
$ follow cluster/history.md#choose-how-long-the-history-is-kept; value . history-keep; value . history-size
30d
500M

# All hooks post to a receiver on loopback, which is a private address.
$ coproc /usr/bin/python3 $REPOSITORY/tests/transcripts/receiver.py; read -r port _ <&$COPROC
$ next() { read -r -t ${PATIENCE:-120} message <&$COPROC && jq -r "$1" <<<"$message"; }
$ receiver=http://127.0.0.1:$port/hook
$ here="s|https://[^ ]*|$receiver allow-private=yes|; s/example.org/lab.invalid/"
# The node has no sendmail of its own, so the second hook is deleted before the event.
$ follow cluster/webhooks.md#send-events-to-chat-or-mail; blixard hook delete mail
$ blixard plan create nightly dir=$SCRATCH/absent/backups 2>/dev/null; fails blixard plan run nightly 2>/dev/null
$ next '.body | fromjson | .text'; blixard plan delete nightly; blixard hook delete ops
lab: Backup plan nightly could not make a backup: ...
$ follow cluster/webhooks.md#send-events-to-your-own-receiver; next '."content-type", (.body | fromjson | .source)'
application/cloudevents+json
/blixard/lab
# The signature is as the page describes it.
$ key=$(cut -d _ -f 2 $SCRATCH/home/hookkey | base64 -d | od -An -v -tx1 | tr -d ' \n')
$ signed=$(jq -r '[."webhook-id", ."webhook-timestamp", .body] | join(".")' <<<"$message")
$ signature=$(printf %s "$signed" | openssl dgst -sha256 -mac HMAC -macopt hexkey:$key -binary | base64)
$ [ "$(jq -r '."webhook-signature"' <<<"$message")" = "v1,$signature" ]
$ blixard hook pause chat; blixard set web cpus=2; follow cluster/webhooks.md#retry-or-resume-a-delivery
$ next '.body | fromjson | .data.name'; blixard hook delete chat
web
$ as ann hook create anns url=http://localhost:$port/hook events=job.failed >/dev/null
$ here="s/NAME/anns/; s|http://[^/]*|http://localhost:$port|"
$ follow cluster/webhooks.md#send-to-a-private-address
$ as ann hook test anns; next '.body | fromjson | .type'
hook.test
$ exec {COPROC[1]}>&-; wait; clean_up
