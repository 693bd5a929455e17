package machinecmd

import (
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
)

func registrationRootPassword(a *cmdutil.App) *cobra.Command {
	var fromStdin, clear bool
	var p api.RootPassword
	c := &cobra.Command{
		Use:   "root-password MACHINE",
		Short: "Set a machine's root password",
		Long: `Set the root password of an approved machine. The password is prompted for or read
from standard input. Only its SHA-512 crypt(3) hash is stored, encrypted, and it is
never shown. The hash is delivered to this machine only, at its next boot. It is
deleted when the machine is reset, deleted or expunged.

--hash-from-stdin reads a hash ($6$…) instead, as printed by "mkpasswd -m sha-512"
or "openssl passwd -6".`,
		Example: `  muster registration root-password 8CX2P53
  mkpasswd -m sha-512 | muster registration root-password 8CX2P53 --hash-from-stdin
  muster registration root-password 8CX2P53 --clear`,
		PreRunE: func(c *cobra.Command, _ []string) (err error) {
			// Read the password before --selector asks for the number of targets,
			// because that prompt echoes a wrong answer.
			if !clear && c.Flags().Changed("selector") {
				p, err = askRootPassword(c.Context(), a, "all selected machines", fromStdin)
			}
			return err
		},
		RunE: cmdutil.WithResolved(a, find.Registration, func(c *cobra.Command, f cmdutil.Fleet, r api.Registration) error {
			if clear {
				if err := f.ClearRootPassword(c.Context(), r.ServerUUID); err != nil {
					return err
				}
				return a.PrintResult(map[string]string{"server_uuid": r.ServerUUID, "root_password": "none"}, func(w io.Writer) {
					printRegistrationResult(a, w, r, "root password cleared; a running machine keeps its password until it reboots")
				})
			}
			if !c.Flags().Changed("selector") {
				var err error
				if p, err = askRootPassword(c.Context(), a, cmdutil.MachineRef(r), fromStdin); err != nil {
					return err
				}
			}
			set, err := f.SetRootPassword(c.Context(), r.ServerUUID, p)
			if err != nil {
				return err
			}
			return a.PrintResult(set, func(w io.Writer) {
				printRegistrationResult(a, w, r, "root password set; it takes effect at the next boot")
			})
		}),
	}
	c.Flags().BoolVar(&fromStdin, "hash-from-stdin", false, "read a crypt(3) hash instead of prompting for the password")
	c.Flags().BoolVar(&clear, "clear", false, "delete the stored root password")
	cmdutil.FlagExcludes(c, "clear", "hash-from-stdin")
	return c
}

func askRootPassword(ctx context.Context, a *cmdutil.App, owner string, hash bool) (p api.RootPassword, err error) {
	if hash {
		line, err := cmdutil.ReadInterruptibly(ctx, func() (string, error) { return cmdutil.ReadLine(a.Stdin) })
		if err != nil {
			return p, fmt.Errorf("cannot read hash: %w", err)
		}
		p.Hash = strings.TrimSpace(line)
	} else if p.Password, err = a.PromptSecret(ctx, "Root password for "+owner+": "); err != nil {
		return p, fmt.Errorf("cannot read password: %w", err)
	}
	return p, nil
}
