// Command muster-booter is the boot server of one network segment: DHCP, TFTP, HTTP and
// the boot bus. It handles flags, signals, privileges and exit codes; package booter
// does the rest.
//
// When started as root with --user, it binds its sockets and then runs as that user
// without capabilities. It must never print a key or a password.
package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/cobra"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	c := newRootCommand(os.Stderr)
	begun := false
	c.PreRun = func(*cobra.Command, []string) { begun = true } // flags and arguments are valid
	err := c.ExecuteContext(ctx)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "muster-booter:", err)
		if !begun {
			fmt.Fprintln(os.Stderr, "muster-booter: hint: muster-booter --help")
		}
		os.Exit(1)
	}
}
