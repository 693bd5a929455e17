package cli

import (
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// confirmFlags holds the flags with which a destructive command confirms its target.
type confirmFlags struct {
	yes    bool
	serial string
}

func (o *confirmFlags) addFlags(c *cobra.Command) {
	c.Flags().BoolVar(&o.yes, "yes", false, "skip the confirmation prompt; requires --serial")
	c.Flags().StringVar(&o.serial, "serial", "", "serial number to confirm with --yes (if there is none, the UUID or disk ID)")
}

// confirm returns the serial number or ID that the operator confirmed, or an error if
// it does not match.
func (o *confirmFlags) confirm(ctx context.Context, a *app, serial, id, what, warning string) (string, error) {
	if o.yes != (o.serial != "") {
		return "", usagef("--yes and --serial must be used together, so that a typo cannot hit the wrong target")
	}
	want, name := serial, "serial number"
	if want == "" {
		want, name = id, "id"
	}
	typed := o.serial
	if !o.yes {
		fmt.Fprintf(a.stderr, "%s\nType the %s of %s to continue, or anything else to cancel: ", a.colorize(red, warning), name, what)
		var err error
		typed, err = readInterruptibly(ctx, func() (string, error) { return readLine(a.stdin) })
		if err != nil {
			fmt.Fprintln(a.stderr) // End the prompt line, since no answer did.
			return "", fmt.Errorf("nothing was changed: the %s was not confirmed (%w)", name, err)
		}
	}
	if typed = strings.TrimSpace(typed); typed != want && typed != id {
		return "", fmt.Errorf("nothing was changed: %q is not the %s of %s", sanitize(typed), name, what)
	}
	return typed, nil
}

func (a *app) registrationFactoryReset() *cobra.Command {
	var o confirmFlags
	c := &cobra.Command{
		Use:   "factory-reset MACHINE",
		Short: "Reset a machine so that it enrolls again as a new node",
		Long: `Reset an approved or disabled machine. Its keys are revoked, its node and disks are
decommissioned, its root password is deleted, and it enrolls again at its next boot.
No data is destroyed until you approve its setup again.

A machine that is already awaiting setup cannot be reset (exit code 6). In any other
state, the error lists the allowed actions.

The reset is refused, with instructions, if:

  - anything other than base modules is placed or about to be placed on the node
  - a move is in progress
  - workloads not managed by muster run there and have not been acknowledged
  - the boot policy has no enrollment image`,
		Example: `  muster registration factory-reset 8CX2P53
  muster registration factory-reset 8CX2P53 --yes --serial 8CX2P53`,
		Args: exactArgs("MACHINE"),
		RunE: withResolved(a, findRegistration, func(c *cobra.Command, f fleet, r api.Registration) error {
			if _, err := o.confirm(c.Context(), a, r.Serial, r.ServerUUID, "machine "+r.ServerUUID, "the machine's keys will be revoked and it will leave the fleet"); err != nil {
				return err
			}
			r, err := f.TransitionRegistration(c.Context(), r.ServerUUID, lifecycle.FactoryReset)
			if err != nil {
				return err
			}
			return a.printResult(r, func(w io.Writer) {
				a.printRegistrationResult(w, r, "is awaiting setup again")
				fmt.Fprintln(a.stderr, "power-cycle the machine to enroll it again; no data is lost until you approve its setup (with --rebuild); if it was removed gracefully, first run `muster boot reactivate MAC`")
			})
		}),
	}
	o.addFlags(c)
	return c
}

func (a *app) registrationReadmit() *cobra.Command {
	return &cobra.Command{
		Use:   "readmit UUID",
		Short: "Allow an expunged machine to register again",
		Long: `Remove the tombstone of an expunged machine whose node is decommissioned, so that it
can register as a new node. Its old key stays revoked. Its boot records stay
decommissioned until you run "muster boot reactivate".

Exits with code 6 if the machine is not expunged.`,
		Example: `  muster registration readmit 4c4c4544-0043-5810-8032-b8c04f503533`,
		Args:    exactArgs("UUID"),
		RunE: withResolved(a, findUUID, func(c *cobra.Command, f fleet, uuid string) error {
			r, err := f.TransitionRegistration(c.Context(), uuid, lifecycle.Readmit)
			if err != nil {
				return err
			}
			return a.printResult(r, func(w io.Writer) {
				fmt.Fprintf(w, "%[1]s readmitted; it can register as a new node with a token (`muster-host enrol --again`); to reinstall it over the network, run `muster registration factory-reset %[1]s` and `muster boot reactivate MAC`, then reboot it\n", uuid)
			})
		}),
	}
}

func (a *app) registrationRootPassword() *cobra.Command {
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
		Args: exactArgs("MACHINE"),
		PreRunE: func(c *cobra.Command, _ []string) (err error) {
			if clear && fromStdin {
				return usagef("--clear and --hash-from-stdin are mutually exclusive")
			}
			// Read the password before the target count prompt, which echoes a wrong
			// answer.
			if !clear && c.Flags().Changed("selector") {
				p, err = a.askRootPassword(c.Context(), "all selected machines", fromStdin)
			}
			return err
		},
		RunE: withResolved(a, findRegistration, func(c *cobra.Command, f fleet, r api.Registration) error {
			if clear {
				if err := f.ClearRootPassword(c.Context(), r.ServerUUID); err != nil {
					return err
				}
				return a.printResult(map[string]string{"server_uuid": r.ServerUUID, "root_password": "none"}, func(w io.Writer) {
					a.printRegistrationResult(w, r, "root password cleared; a running machine keeps its password until it reboots")
				})
			}
			if !c.Flags().Changed("selector") {
				var err error
				if p, err = a.askRootPassword(c.Context(), machineRef(r), fromStdin); err != nil {
					return err
				}
			}
			set, err := f.SetRootPassword(c.Context(), r.ServerUUID, p)
			if err != nil {
				return err
			}
			return a.printResult(set, func(w io.Writer) {
				a.printRegistrationResult(w, r, "root password set; it takes effect at the next boot")
			})
		}),
	}
	c.Flags().BoolVar(&fromStdin, "hash-from-stdin", false, "read a crypt(3) hash instead of prompting for the password")
	c.Flags().BoolVar(&clear, "clear", false, "delete the stored root password")
	return c
}

func (a *app) askRootPassword(ctx context.Context, owner string, hash bool) (p api.RootPassword, err error) {
	if hash {
		line, err := readInterruptibly(ctx, func() (string, error) { return readLine(a.stdin) })
		if err != nil {
			return p, fmt.Errorf("cannot read hash: %w", err)
		}
		p.Hash = strings.TrimSpace(line)
	} else if p.Password, err = a.promptSecret(ctx, "Root password for "+owner+": "); err != nil {
		return p, fmt.Errorf("cannot read password: %w", err)
	}
	return p, nil
}

// printTombstone prints who expunged a machine and why, and which booters have
// confirmed it.
func (a *app) printTombstone(w io.Writer, x *api.Expunged) {
	if x == nil {
		return
	}
	line := fmt.Sprintf("expunged %s by %s", a.relativeTime(&x.At), sanitize(x.By))
	if x.Reason != "" {
		line += ": " + sanitize(x.Reason)
	}
	fmt.Fprintln(w, a.colorize(red, line))
	if !x.PowerVerified {
		fmt.Fprintln(w, "power-off was not verified: its workloads may still be running")
	}
	if len(x.Booters) > 0 {
		fmt.Fprintln(w, a.formatConfirmations(x.Booters))
	}
}

func (a *app) formatConfirmations(bs []api.BooterConfirmation) string {
	n := 0
	var late []string
	for _, b := range bs {
		if b.Confirmed {
			n++
			continue
		}
		late = append(late, fmt.Sprintf("%s has not confirmed, last seen %s", sanitize(b.Booter), a.relativeTime(b.LastSeen)))
	}
	line := fmt.Sprintf("confirmed by %d of %s", n, api.Count(len(bs), "booter"))
	if len(late) > 0 {
		line += "; " + strings.Join(late, "; ")
	}
	return line
}
