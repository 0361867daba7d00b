# A guest in one boot sector. It prints "!", and then copies itself to each 64 KiB cluster of its disk in turn. No
# cluster is written twice, so no later write can repair one that a mirror has lost.
        .code16
        xor %ax, %ax
        mov %ax, %ds
        mov $0x3f8, %dx                 # the serial port
        mov $'!', %al
        out %al, %dx
next:   mov $packet, %si
        mov $0x4300, %ax                # extended write
        mov $0x80, %dl
        int $0x13
        addl $128, sector
        jmp next

packet: .word 16, 1, 0x7c00, 0          # its size, the number of sectors, and their address
sector: .quad 128
        .org 510
        .word 0xaa55
