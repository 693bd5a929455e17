// Package trait declares what kind of thing a command does. Its traits give a command the flags that
// mean the same everywhere, such as --yes and --dry-run, and decide when it asks for confirmation.
package trait

import (
	"strconv"

	"github.com/spf13/cobra"
)

// Traits is a set of traits.
type Traits int

const (
	// Previewable commands accept --dry-run.
	Previewable Traits = 1 << iota
	// Prompting commands ask for confirmation, and accept --yes.
	Prompting
	// SerialRequired commands accept --serial, and need it with --yes.
	SerialRequired
	// SerialConditional commands accept --serial, and need it with --yes only for a
	// change that names the hardware.
	SerialConditional
	// Async commands accept --wait and --timeout. They call PrintResultAndWait.
	Async
	// Watchable commands accept --watch. Every "ls" command has this trait.
	Watchable
	// ImpactChecked commands ask for confirmation if the control plane wants an api.Impact
	// confirmed. They accept --yes and --abandon-data.
	ImpactChecked
	// Paced commands wait for each match of --selector by default, because no budget paces them.
	Paced
	// ReadOnly commands only display data, so they also complete objects that have ended, as Watchable
	// commands do. They also accept a name of another kind that stands for one object; see find.OtherKind.
	ReadOnly
	// Removal commands are in the table of "muster help removal", and refer to it.
	Removal
	// Permanent commands remove machines for good, and so refuse --yes with --selector. SerialRequired
	// commands need not declare it.
	Permanent
	showsImpact

	// Disruptive commands can stop, move or remove workloads. They print their impact, for the
	// whole selection, before they ask.
	Disruptive = Previewable | showsImpact
	// Destructive commands ask before they change anything, and refuse a name that an unapproved machine has too.
	Destructive = Previewable | Prompting
	// DestroysData commands ask for the serial number of the machine or disk.
	DestroysData = Destructive | SerialRequired
)

const annotation = "traits"

// Set returns the Annotations of a command that has the traits t.
func Set(t Traits) map[string]string { return map[string]string{annotation: strconv.Itoa(int(t))} }

// Of returns the traits of c.
func Of(c *cobra.Command) Traits {
	n, _ := strconv.Atoi(c.Annotations[annotation]) // 0 if there are none
	if c.Name() == "ls" {
		return Traits(n) | Watchable
	}
	return Traits(n)
}

// Has reports whether t includes every trait in want.
func (t Traits) Has(want Traits) bool { return t&want == want }

// Has reports whether c has every trait in want.
func Has(c *cobra.Command, want Traits) bool { return Of(c).Has(want) }
