// Package authcmd implements "muster auth": logins, contexts, operators, keys and enrollment.
package authcmd

import (
	"github.com/spf13/cobra"

	"muster.internal/internal/cli/cmdutil"
)

// Auth returns the command "muster auth".
func Auth(a *cmdutil.App) *cobra.Command {
	return cmdutil.AddSections(cmdutil.Group("auth", "Log in, and manage operators, API keys and enrollment tokens", ""),
		cmdutil.NewSection("Login", loginCmd(a), logoutCmd(a), statusCmd(a), contextCmd(a)),
		cmdutil.NewSection("Access", operatorCmd(a), keyCmd(a), tokenCmd(a)),
		cmdutil.Rare(windowCmd(a)))
}
