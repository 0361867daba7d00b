# The display and the CD-ROM of guests on the other node.
$ launch desk display=vnc node=beta
$ guest desk 'setsid head -n 1 </dev/tty1 >/typed 2>&1 &'

# A viewer that disconnects at once loses no key.
$ for key in h e l l o; do vnc desk key $key; done; vnc desk key enter capture $SCRATCH/vnc.png
$ eventually guest desk 'grep -x hello /typed'
$ cp vms/desk/screen $SCRATCH/screen.png; head -c 4 $SCRATCH/screen.png | tail -c 3; echo
PNG
$ tar -C vms/desk -c screen | tar -xO | tail -c 8 | head -c 4; echo
IEND
