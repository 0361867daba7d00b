# 9P2000.L alone tells the server of O_NONBLOCK: `grep -r` opens what it finds so, and gets from a stream what there is.
$ grep -r '^state ' . | sort
./images/tiny/status:state ready
./nodes/...state up
