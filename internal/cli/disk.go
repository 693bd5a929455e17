package cli

import (
	"context"
	"encoding/json"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

func (a *app) diskCmd() *cobra.Command {
	many := func(c *cobra.Command) *cobra.Command { return a.inBulk(c, "DISK", ofDisks) }
	return group("disk", "Disks that the fleet holds",
		`The disks of its pool are adopted with a node, others by a word of yours. A disk is
named by its id, the beginning of that, or its serial number.`,
		a.diskLs(), a.inBulk(a.diskAdopt(), "NODE DISK", ofUnadopted), many(a.diskLabel()),
		many(a.diskRemove()), a.diskReplace(),
		many(a.diskRaise("keep", "Take back a removal that is not finished", "", "stays", nil)),
		many(a.diskExpunge()))
}

func (a *app) diskRemove() *cobra.Command {
	var o repeated
	c := a.diskRaise("graceful-remove", "Replace what is on a disk, then let it go",
		`Replace what is on a disk, then let it go: what is placed there goes elsewhere. A
disk of its node's pool leaves only while all data stays readable without it; what
that costs the pool is said first, and wants the disk's serial number again. Another
disk can take its place instead: "muster disk replace".`,
		"leaves once what is on it is elsewhere", func(c *cobra.Command, f fleet, d api.NodeDisk) error {
			cost, err := costs(c.Context(), f, d)
			if err != nil || cost == "" {
				return err
			}
			_, err = o.ask(c.Context(), a, d.Disk.Serial, d.ID, "disk "+d.ID, said(cost))
			return err
		})
	o.bind(c)
	return c
}

// costs says what a pool is once it has let this disk go; empty: nothing changes, or
// it cannot be let go, which the control plane knows better.
func costs(ctx context.Context, f fleet, d api.NodeDisk) (string, error) {
	if !d.Member || d.State != api.DiskInService || d.Policy != api.DiskPolicyInService {
		return "", nil
	}
	p, err := f.NodeProfile(ctx, d.NodeID)
	if api.IsCode(err, api.CodeNotFound) {
		return "", nil
	} else if err != nil {
		return "", err
	}
	var system inventory.Profile
	identity := d.Disk.Identity()
	if json.Unmarshal(p.Profile.Profile, &system) != nil || system.Pool == nil || system.Pool.Without(identity, nil) != "" {
		return "", nil
	}
	return system.Pool.Cost(identity), nil
}

func (a *app) diskReplace() *cobra.Command {
	var r api.ReplaceDiskRequest
	c := &cobra.Command{
		Use:   "replace DISK",
		Short: "Have another disk take a disk's place in its node's pool",
		Long: `Have another disk of the same node take a disk's place in the node's pool: of one
that fails, is to go, or is gone already. The other is plugged in, blank, not smaller
and for nothing else; it is adopted by this, if it was not. One that holds anything is
refused, whosever that is: look at it, and empty it first.

The node's host copies what is on the disk, or should be, and says when it is done:
only then the disk is decommissioned. "muster explain disk" says how far that is, and
"muster disk keep" before the end takes it back.`,
		Example: `  muster disk replace S4EVNX0R --by S4EVNX0T
  muster disk replace S4EVNX0R --by /dev/sdc`,
		Args: names("DISK"),
		RunE: on(a, disk, func(c *cobra.Command, f fleet, d api.NodeDisk) error {
			d, err := f.ReplaceDisk(c.Context(), d.ID, r)
			if err != nil {
				return err
			}
			return a.show(d, func(w io.Writer) {
				fmt.Fprintf(w, "disk %s takes the place of disk %s (%s), which leaves once its host has said that it is done\n", d.ReplacedBy, d.ID, dash(d.Disk.Serial))
				a.drawClaims(w, d.Claims)
				a.howFar(api.SubjectDisk, first(d.Disk.Serial, d.ID))
			})
		}),
	}
	c.Flags().StringVar(&r.By, "by", "", "the other disk: its serial number, WWN or path; of an adopted one, its id (needed)")
	c.PreRunE = func(*cobra.Command, []string) error {
		if r.By == "" {
			return usagef("--by is needed: which disk takes the place (muster disk ls --unadopted)")
		}
		return nil
	}
	return c
}

// diskRaise is a verb that changes what is wanted of a disk. What is asked before, if
// anything is, may stop it.
func (a *app) diskRaise(verb, shortHelp, long, done string, before func(*cobra.Command, fleet, api.NodeDisk) error) *cobra.Command {
	e := raises(lifecycle.Disks, verb)
	return &cobra.Command{
		Use:     verb + " DISK",
		Short:   shortHelp,
		Long:    long,
		Example: "  muster disk " + verb + " S4EVNX0R",
		Args:    names("DISK"),
		RunE: on(a, disk, func(c *cobra.Command, f fleet, d api.NodeDisk) error {
			if before != nil {
				if err := before(c, f, d); err != nil {
					return err
				}
			}
			d, err := f.TransitionDisk(c.Context(), d.ID, e)
			if err != nil {
				return err
			}
			return a.show(d, func(w io.Writer) {
				fmt.Fprintf(w, "disk %s (%s) %s\n", d.ID, dash(d.Disk.Serial), done)
				a.drawClaims(w, d.Claims)
				if e == lifecycle.RemoveDisk {
					a.howFar(api.SubjectDisk, first(d.Disk.Serial, d.ID))
				}
			})
		}),
	}
}

func (a *app) diskExpunge() *cobra.Command {
	var o repeated
	var reason string
	c := &cobra.Command{
		Use:   "expunge DISK",
		Short: "Say that a disk is gone or must go, for good",
		Long: `Say that a disk is gone, or must be treated so. What is on it counts as lost, no
claim on it is waited for, and it cannot be taken back. It takes an admin in
person, and the disk's serial number again.`,
		Example: `  muster disk expunge S4EVNX0R --reason "reads fail"`,
		Args:    names("DISK"),
		RunE: on(a, disk, func(c *cobra.Command, f fleet, d api.NodeDisk) error {
			warning := "what is on it counts as lost, for good"
			if cost, err := costs(c.Context(), f, d); err != nil {
				return err
			} else if cost != "" {
				warning += "; " + said(cost)
			}
			typed, err := o.ask(c.Context(), a, d.Disk.Serial, d.ID, "disk "+d.ID, warning)
			if err != nil {
				return err
			}
			d, err = f.ExpungeDisk(c.Context(), d.ID, api.ExpungeRequest{Confirm: typed, Reason: reason})
			if err != nil {
				return err
			}
			return a.show(d, func(w io.Writer) {
				fmt.Fprintf(w, "disk %s (%s) is expunged\n", d.ID, dash(d.Disk.Serial))
				a.drawClaims(w, d.Claims)
				a.howFar(api.SubjectDisk, first(d.Disk.Serial, d.ID))
			})
		}),
	}
	o.bind(c)
	needsReason(c, &reason)
	return c
}
