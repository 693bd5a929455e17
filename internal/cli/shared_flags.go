package cli

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"
)

// sharedFlags holds the flags that mean the same on every command that has them.
// scriptingHelp describes them to users.
type sharedFlags struct {
	yes     bool
	serial  string
	dryRun  bool
	wait    bool
	timeout durationFlag
	watch   bool

	abandonData []string // modules whose data the user agrees to abandon

	selection *selection // the matches of --selector, once they are known
}

// A commandTrait selects the shared flags of a command.
type commandTrait int

const (
	// previewable commands accept --dry-run.
	previewable commandTrait = 1 << iota
	// prompting commands ask for confirmation, and accept --yes.
	prompting
	// serialRequired commands accept --serial, and need it with --yes.
	serialRequired
	// serialConditional commands accept --serial, and need it with --yes only for a
	// change whose pendingChange names the hardware.
	serialConditional
	// asynchronous commands accept --wait and --timeout. They call printResultAndWait.
	asynchronous
	// watchable commands accept --watch. Every "ls" command has this trait.
	watchable
	// impactChecked commands ask for confirmation if the control plane wants an api.Impact
	// confirmed. They accept --yes and --abandon-data.
	impactChecked
	// showsImpact commands print their impact, for the whole selection, before they ask.
	showsImpact
	// paced commands wait for each match of --selector by default, because no budget paces them.
	paced

	// disruptive commands can stop, move or remove workloads. They call confirm.
	disruptive = previewable | showsImpact

	// destructive commands call confirmChange before they change anything.
	destructive  = previewable | prompting
	destroysData = destructive | serialRequired
)

// commandTraits lists the traits of each command, by its path below "muster".
var commandTraits = map[string]commandTrait{
	"apply":                      asynchronous | impactChecked | disruptive,
	"blueprint prune":            destructive,
	"blueprint set":              destructive | impactChecked | disruptive,
	"bmc confirm":                destructive,
	"bmc rm":                     destructive,
	"boot decommission":          destructive | disruptive,
	"boot networks":              watchable,
	"booter rm":                  destructive,
	"claim break":                destructive,
	"context rm":                 destructive,
	"disk erase":                 destroysData | asynchronous,
	"disk expunge":               destroysData | asynchronous | disruptive | impactChecked,
	"disk graceful-remove":       destructive | serialConditional | asynchronous | disruptive | impactChecked,
	"disk label":                 impactChecked | disruptive,
	"disk replace":               destructive | asynchronous,
	"erasure cancel":             previewable,
	"erasure show":               asynchronous,
	"firmware minimum rm":        destructive,
	"image rm":                   destructive,
	"ca retire":                  destructive,
	"key revoke":                 destructive,
	"machine forget":             destructive,
	"machine import":             impactChecked | disruptive,
	"machine ownership":          destructive,
	"machine rm-expected":        destructive,
	"machine shared rm":          destructive,
	"master-key allow":           destructive,
	"master-key rotate":          destructive,
	"master-key show":            watchable,
	"module add":                 asynchronous | impactChecked | disruptive,
	"module rm":                  destructive | asynchronous | impactChecked | disruptive,
	"module set-desired":         asynchronous | impactChecked | disruptive,
	"node add":                   destroysData | asynchronous,
	"node declare":               asynchronous | disruptive | paced,
	"node erase":                 destroysData | asynchronous,
	"node expunge":               destroysData | asynchronous | disruptive | impactChecked,
	"node fence":                 previewable | asynchronous,
	"node graceful-remove":       destructive | serialConditional | asynchronous | disruptive | impactChecked,
	"node grant":                 asynchronous,
	"node grants":                watchable,
	"node label":                 impactChecked | disruptive,
	"node no-provision":          previewable,
	"node owned":                 watchable,
	"node quiesce":               asynchronous | disruptive,
	"node reboot":                asynchronous | disruptive,
	"node rekey":                 asynchronous,
	"node rename":                disruptive,
	"node resolve":               asynchronous,
	"node resume":                previewable | asynchronous,
	"node retire":                destroysData | asynchronous | disruptive | impactChecked,
	"node revoke":                destructive | asynchronous | disruptive,
	"operator rm":                destructive,
	"package rm":                 destructive,
	"placement hooks":            watchable,
	"placement release":          impactChecked | disruptive,
	"placement moves":            watchable,
	"power cycle":                destructive | disruptive,
	"power identify":             previewable,
	"power next-boot":            previewable,
	"power off":                  destructive | disruptive,
	"power on":                   previewable,
	"power status":               watchable,
	"provider rm":                destructive,
	"quorum abort":               previewable,
	"quorum disable":             destructive,
	"quorum enable":              previewable,
	"quorum rotate":              destructive | asynchronous,
	"quorum status":              asynchronous,
	"recovery accept":            destructive | disruptive,
	"recovery resume":            destructive,
	"registration approve-setup": destroysData | asynchronous,
	"registration cancel-setup":  destructive,
	"registration disable":       destructive | disruptive,
	"registration factory-reset": destroysData | disruptive,
	"registration history":       watchable,
	"registration rm":            destructive | disruptive,
	"replicas":                   watchable,
	"rollout resume":             destructive | asynchronous | disruptive,
	"rollout status":             asynchronous,
	"rollout undo":               asynchronous | impactChecked | disruptive,
	"secret set":                 disruptive,
	"secret rm":                  destructive,
	"status":                     watchable,
	"token revoke":               destructive,
	"webhook deliveries":         watchable,
	"webhook rm":                 destructive,
}

// traitsOf returns the traits of c.
func traitsOf(c *cobra.Command) commandTrait {
	traits := commandTraits[strings.TrimPrefix(c.CommandPath(), "muster ")]
	if c.Name() == "ls" {
		traits |= watchable
	}
	return traits
}

// has reports whether t includes every trait in want.
func (t commandTrait) has(want commandTrait) bool { return t&want == want }

// hasTrait reports whether c has every trait in want.
func hasTrait(c *cobra.Command, want commandTrait) bool { return traitsOf(c).has(want) }

// commandAt returns the command at a path such as "node expunge". It panics if
// there is none.
func commandAt(root *cobra.Command, path string) *cobra.Command {
	c, _, err := root.Find(strings.Fields(path))
	if err != nil || c.CommandPath() != "muster "+path {
		must(fmt.Errorf("no command %q", path))
	}
	return c
}

// addSharedFlags defines the shared flags of c and of all commands below it.
func (a *app) addSharedFlags(c *cobra.Command) {
	for _, sub := range c.Commands() {
		a.addSharedFlags(sub)
	}
	f, traits := c.Flags(), traitsOf(c)
	if traits == 0 && f.Lookup("selector") == nil {
		return
	}
	if acceptsYes(c) {
		f.BoolVarP(&a.shared.yes, "yes", "y", false, "skip the confirmation prompt")
	}
	if acceptsSerial(c) {
		f.StringVar(&a.shared.serial, "serial", "", `serial number of the target; required with --yes (see "muster help scripting")`)
	}
	if traits.has(impactChecked) {
		f.StringArrayVar(&a.shared.abandonData, "abandon-data", nil, "module whose data may be abandoned; required with --yes to do so (repeatable)")
	}
	if traits.has(previewable) {
		f.BoolVar(&a.shared.dryRun, "dry-run", false, "print what would be done and change nothing")
		run := c.RunE
		c.RunE = func(c *cobra.Command, args []string) error {
			if err := run(c, args); !errors.Is(err, errDryRun) {
				return err
			}
			return nil
		}
	}
	if traits.has(asynchronous) {
		f.BoolVar(&a.shared.wait, "wait", false, "wait until the change has taken effect; exit with 1 if it fails")
		durationVar(f, &a.shared.timeout, "timeout", time.Second, 30*24*time.Hour, "with --wait, give up after this long (default: no limit)")
		flagExcludes(c, "wait", "dry-run")
	}
	if traits.has(watchable) {
		f.BoolVarP(&a.shared.watch, "watch", "w", false, "print the list again whenever it changes, until interrupted")
		if f.Lookup("follow") == nil { // a command that can stream its entries does that instead
			c.RunE = a.withWatch(c.RunE)
		}
	}
}

// validateSharedFlags rejects combinations of shared flags that c cannot honor.
func (a *app) validateSharedFlags(c *cobra.Command) error {
	s := a.shared
	switch {
	case s.timeout != 0 && !s.wait && !isPacedByDefault(c):
		return usagef("--timeout requires --wait")
	case len(s.abandonData) > 0 && !s.yes:
		return usagef("--abandon-data requires --yes; without both, you are prompted for the module's name")
	case s.serial != "" && !s.yes:
		return usagef("--serial requires --yes; without both, you are prompted for the serial number")
	case s.yes && hasTrait(c, serialRequired) && c.Flags().Changed("selector"):
		return usagef("--yes cannot be combined with --selector here: each match must be confirmed by its serial number")
	case s.serial != "" && c.Flags().Changed("selector"):
		return usagef("--serial applies to a single target and cannot be used with --selector")
	case s.yes && hasTrait(c, serialRequired) && s.serial == "" && !s.dryRun:
		return usagef("--yes requires --serial here, so that a typo cannot destroy data on the wrong hardware")
	}
	return nil
}

// acceptsSerial reports whether c has the --serial flag.
func acceptsSerial(c *cobra.Command) bool {
	return traitsOf(c)&(serialRequired|serialConditional) != 0
}

// acceptsYes reports whether c can prompt: for its change, or for the matches of --selector.
func acceptsYes(c *cobra.Command) bool {
	traits := traitsOf(c)
	return traits.has(prompting) || traits.has(impactChecked) || c.Flags().Lookup("selector") != nil && !traits.has(watchable)
}
