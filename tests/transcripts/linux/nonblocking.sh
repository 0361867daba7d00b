# Only 9P2000.L passes O_NONBLOCK to the server. `grep -r` opens files with it, so streams return the available data.
$ grep -r '^state ' . | sort
./images/tiny/status:state ready
./nodes/...state up
