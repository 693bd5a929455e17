package statuscmd

import "golang.org/x/sys/windows"

// Windows never returns syscall.ECONNREFUSED.
const errConnectionRefused = windows.WSAECONNREFUSED
