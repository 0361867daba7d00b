$ . $REPOSITORY/tests/transcripts/cluster/names.bash; start_outside; open_outside
$ in_outside socat -t 100 TCP-LISTEN:8000,fork,reuseaddr 'SYSTEM:sleep 50; echo slow'; in_outside socat TCP-LISTEN:8001,fork,reuseaddr,keepalive,keepidle=2,keepintvl=2 EXEC:cat
$ detached() { guest $1 "setsid sh -c '$2' >/dev/null 2>&1 </dev/null &"; }; kept_by() { eventually grep "^kept-awake-by $2" vms/$1/status; }

# An application opens two pooled connections, one of them with keepalives.
$ launch db disk=2M; launch app disk=2M; detached db 'nc -ll -p 5432 -e cat'; blixard set db app idle=1h; kept_by app .
$ detached app "sleep 1d | nc $OUTSIDE 8001 & sleep 1d | nc db.blixard 5432"; blixard set db app idle=10s
$ kept_by app 'its connection to'; kept_by db "a connection from $(cat vms/app/ip) to port 5432"

# A slow reply arrives, directly and through the gateway.
$ launch dev disk=2M tree=children; detached dev "nc $OUTSIDE 8000 >/reply"; blixard set dev idle=10s
$ kept_by dev "its connection to $OUTSIDE:8000"; falls_asleep dev; blixard exec -n dev -- cat /reply
slow
$ blixard set dev egress=api.example:8000 2>/dev/null; detached dev 'sleep 100 | nc api.example 8000 >/reply'; kept_by dev 'its connection to .*:8000'; falls_asleep dev; blixard exec -n dev -- cat /reply
slow

# A guest gets the result of its child, and stays awake while it reads a child's file.
$ guest dev "echo \"image=tiny memory=128M in=none cmd='sleep 30'\" >/n/blixard/jobs/new"; detached dev 'cat /n/blixard/jobs/1/wait >/result; sleep 1d </n/blixard/jobs/1/status'
$ kept_by dev 'its child jobs/1'; PATIENCE=240 kept_by dev "a program that has a child's file open"; guest dev 'cat /result; killall sleep'; falls_asleep dev; value vms/dev generation
succeeded
3

# A stranger's after= neither wakes it nor tells it from a missing name.
$ as ann launch tiny guess memory=128M after=dev 2>&1 >/dev/null | grep -o 'after=.*'; cat vms/dev/state; blixard delete -f guess dev
after=dev names no VM that its owner may use, so a start does not wait for it
asleep

# The application sleeps despite its pool, and then its database does.
$ PATIENCE=360 falls_asleep app; falls_asleep db

# A deleted VM's client does not keep the next VM with that address awake.
$ address=$(cat vms/db/ip); blixard resume db >/dev/null; guest db true; exec 7<>/dev/tcp/$address/5432; kept_by db 'a connection from 10.42.0.1'; blixard kill db >/dev/null; blixard delete -f db
$ launch heir disk=2M ip=$address idle=10s; falls_asleep heir; exec 7>&-; clean_up
