package statuscmd

import "golang.org/x/sys/windows"

// Windows reports a refused connection with this Winsock error, and never with syscall.ECONNREFUSED.
const errConnectionRefused = windows.WSAECONNREFUSED
