// Package cli implements the muster command: the root of the command tree, and the help topics.
// The commands are in the packages whose names end in cmd, and package cmdutil has what they share.
// Requests go to an api.Fleet, and the control plane enforces every rule.
//
// The CLI must never print a secret unless asked to, and must never send a credential
// to a server other than the one it was issued for.
package cli

import (
	"context"
	"os"
	"os/signal"
	"syscall"

	"muster.internal/internal/cli/cmdutil"
)

// Main runs the muster command and exits with its status.
func Main() {
	cmdutil.LeaveSudoUsersHome()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	code := Run(ctx, cmdutil.OSEnv(), os.Args[1:])
	stop()
	os.Exit(code)
}
