// Package cli is the operator's command line. It owns flags, environment,
// signals and exit codes, and nothing else: what it asks for is answered by a
// api.Fleet, and every rule is enforced by the control plane.
//
// It must never print a secret that it was not asked to print, and it must
// never send a credential to an address that the credential was not made for.
package cli

import (
	"context"
	"os"
	"os/signal"
	"syscall"
)

// Main runs the muster command and exits with its status.
func Main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	code := run(ctx, osEnv(), os.Args[1:])
	stop()
	os.Exit(code)
}
