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
	// SerialConditional commands accept --serial. They need it with --yes only in the cases in which
	// they would prompt for a serial number, that is, if they set cmdutil.Change.Hardware.
	SerialConditional
	// Async commands accept --wait and --timeout. They call PrintResultAndWait.
	Async
	// Watchable commands print a list, and accept --watch and --output csv or name. Every "ls" command has this trait.
	Watchable
	// ImpactChecked commands prompt if the control plane refuses their change until its impact on
	// modules is confirmed. They accept --yes and --abandon-data.
	ImpactChecked
	// Paced commands change the objects that --selector matches one at a time. By default they wait
	// for each change to finish, because the disruption budget does not limit their changes.
	Paced
	// ReadOnly commands only display data, so their shell completion also offers decommissioned objects.
	// They also accept the name of a related object of another kind; see find.OtherKind.
	ReadOnly
	// Removal commands are listed in "muster help removal", and their own help points to that topic.
	Removal
	// Permanent commands remove machines for good, and so refuse --yes with --selector. SerialRequired
	// commands need not have this trait, because they already refuse that combination.
	Permanent
	// showsImpact is the bit that distinguishes Disruptive from Previewable.
	showsImpact

	// Disruptive commands can stop, move or remove workloads. Before they ask for confirmation, they
	// print the combined impact of changing all the selected objects.
	Disruptive = Previewable | showsImpact
	// Destructive commands ask before they change anything. They also refuse a machine's name if an
	// unapproved machine reports the same name.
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
