// Command linkdown keeps a network interface down until it receives SIGTERM, as a
// mistaken firewall would.
package main

import (
	"log"
	"os"
	"os/signal"

	"golang.org/x/sys/unix"
)

func main() {
	stop := make(chan os.Signal, 1)
	signal.Notify(stop, unix.SIGTERM)
	socket, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM, 0)
	check(err)
	request, err := unix.NewIfreq(os.Args[1])
	check(err)
	check(unix.IoctlIfreq(socket, unix.SIOCGIFFLAGS, request))
	flags := request.Uint16()
	request.SetUint16(flags &^ unix.IFF_UP)
	check(unix.IoctlIfreq(socket, unix.SIOCSIFFLAGS, request))
	log.Print("the link is down")
	<-stop
	request.SetUint16(flags)
	check(unix.IoctlIfreq(socket, unix.SIOCSIFFLAGS, request))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
