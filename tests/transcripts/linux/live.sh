# With aname=:linux, `cat` shows a stream's data as it arrives, and goes on. VM 1 runs a real guest.
$ follow vms/events; blocked $reader; echo "image=tiny memory=64M name=one$name" > vms/new; await 1 created
1
$ blocked $reader; echo "image=tiny memory=64M name=two$name" > vms/new; await 2 created
2
$ kill $reader; wait $reader 2> /dev/null; rmdir vms/$(ls vms | grep -x '[0-9]*' | sort -n | tail -n 1)
$ exec 3<>jobs/new; echo cmd=cat in=open >&3; read job <&3; exec 3<&-
$ follow jobs/$job/out; exec 4> jobs/$job/in; echo first >&4; await 1 first
1
$ echo second >&4; await 1 second
1
$ exec 4>&-; wait $reader; echo $?; cat /tmp/live
0
first
second
$ follow vms/1/console; blocked $reader; echo 'echo answer $((6 * 7))' >> vms/1/console; await 1 'answer 42'
1
$ kill $reader; wait $reader 2> /dev/null; cat vms/1/wait
running
# Plain 9P2000 then has errnos too.
$ mkdir vms/mine
mkdir: cannot create directory 'vms/mine': Operation not permitted
[exit 1]
$ rmdir vms/1
rmdir: failed to remove 'vms/1': Device or resource busy
[exit 1]
