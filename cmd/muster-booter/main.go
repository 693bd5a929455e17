// Command muster-booter is the boot server of one network segment: DHCP, TFTP, HTTP and
// the boot bus, the AMQP service through which new machines talk to their booter. This package
// handles flags, signals, privileges and exit codes; package booter does the rest.
//
// When started as root with --user, it binds its sockets and then runs as that user
// without capabilities. It must never print a key or a password.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/cobra"
)

// Exit codes.
const (
	exitFailure = 1 // the command failed
	exitUsage   = 2 // the command line, or a file that it names, is invalid
)

// A usageError is an invalid setting that is found after the flags were parsed.
type usageError struct{ error }

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	c := newRootCommand(os.Stderr)
	// flagsValid tells an error in the command line from a failure of the command. Cobra runs the hook
	// only if it could parse the flags, but before it checks the required ones, so the hook does that.
	flagsValid := false
	c.PersistentPreRun = func(c *cobra.Command, _ []string) { flagsValid = c.ValidateRequiredFlags() == nil }
	err := c.ExecuteContext(ctx)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "muster-booter:", err)
		if !flagsValid || errors.As(err, new(usageError)) {
			fmt.Fprintln(os.Stderr, "muster-booter: hint: muster-booter --help")
			os.Exit(exitUsage)
		}
		os.Exit(exitFailure)
	}
}
