# Ends a transcript that leaves its VMs for another one to continue with.
$ clean_up
