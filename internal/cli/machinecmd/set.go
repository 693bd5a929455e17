package machinecmd

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

// settingFlags holds the flags of "machine set".
type settingFlags struct {
	name, note                                string
	ownership                                 api.Ownership
	reserve                                   module.Capacity
	askPassword, readPasswordHash, noPassword bool

	password api.RootPassword // read once for all machines
}

// A settingsRequest is the request of "machine set" for one machine, and its description.
type settingsRequest struct {
	api.MachineChange
	actions, results []string // for each setting: what the prompt asks, and what is printed afterwards
}

// describe records the texts for one setting that the request changes.
func (r *settingsRequest) describe(action, result string) {
	r.actions, r.results = append(r.actions, action), append(r.results, result)
}

func machineSet(a *cmdutil.App) *cobra.Command {
	var o settingFlags
	c := &cobra.Command{
		Use:   "set MACHINE...",
		Short: "Change a machine's name, note, ownership, reserved capacity or root password",
		Long: `Change a machine's settings. Those that you omit stay as they are. If one is
invalid or not permitted, none of that machine's is changed.

--name renames a node, but does not change the machine's own hostname. Modules that use the
variable node.hostname get the new name, which may restart their placements. If the machine
reports another hostname, "muster status" shows it: set that name to accept it, or the
current one to dismiss it.

--ownership: muster never powers or erases a shared machine. A machine that enrolled by
network boot belongs to the fleet, and one that came with its own operating system is shared.
Marking it as shared removes its BMC and ends its erasures, even a running one, so that asks first.

The --reserve flags withhold capacity from the planner; 0 releases it. Existing placements stay.

--root-password prompts for the password, or reads it from standard input. Only its SHA-512
crypt(3) hash is stored, encrypted. It is delivered to this machine alone, at its next boot,
and deleted when the machine is reset, forgotten or expunged.`,
		Example: `  muster machine set debian-8cx2p53 --name web2
  muster machine set web1 web2 --note "fan 3 was changed" --ownership fleet
  muster machine set -l rack=r1 --reserve-cpu-millis 2000 --reserve-memory-mib 8192
  mkpasswd -m sha-512 | muster machine set web1 --root-password-hash`,
		Annotations: trait.Set(trait.Destructive | trait.Disruptive | trait.ImpactChecked),
		RunE: cmdutil.WithResolved(a, find.Views.ID, func(c *cobra.Command, f cmdutil.Fleet, id string) error {
			m, err := f.MachineView(c.Context(), id)
			if err != nil {
				return err
			}
			return o.apply(a, c, f, m)
		}),
	}
	const limit = 1 << 40
	f := c.Flags()
	f.StringVar(&o.name, "name", "", "new name of the node")
	f.StringVar(&o.note, "note", "", `text for other operators, such as a contact or a repair; "" clears it`)
	cmdutil.ChoiceVar(c, &o.ownership, "ownership", "", "whose machine it is", api.Ownerships...)
	cmdutil.NumberVar(f, &o.reserve.CPUMillis, "reserve-cpu-millis", 0, 0, limit, "CPU to reserve, in thousandths of a processor")
	cmdutil.NumberVar(f, &o.reserve.MemoryMiB, "reserve-memory-mib", 0, 0, limit, "memory to reserve, in MiB")
	cmdutil.NumberVar(f, &o.reserve.DiskMiB, "reserve-disk-mib", 0, 0, limit, "pool space to reserve, in MiB")
	f.BoolVar(&o.askPassword, "root-password", false, "prompt for a new root password")
	f.BoolVar(&o.readPasswordHash, "root-password-hash", false, "read the crypt(3) hash ($6$...) of a new root password from standard input")
	f.BoolVar(&o.noPassword, "no-root-password", false, "delete the stored root password")
	cmdutil.AllowEmpty(c, "note")
	cmdutil.FlagExcludes(c, "root-password", "root-password-hash", "no-root-password")
	cmdutil.FlagExcludes(c, "root-password-hash", "no-root-password")
	c.PreRunE = func(c *cobra.Command, _ []string) error {
		if !o.changesNode(c) && !o.changesRegistration() && !c.Flags().Changed("note") {
			return cmdutil.Usagef("nothing to set: specify at least one flag")
		}
		return nil
	}
	return c
}

func reservesCapacity(c *cobra.Command) bool {
	return slices.ContainsFunc([]string{"reserve-cpu-millis", "reserve-memory-mib", "reserve-disk-mib"}, c.Flags().Changed)
}

func (o *settingFlags) changesPassword() bool {
	return o.askPassword || o.readPasswordHash || o.noPassword
}

// changesNode reports whether the flags change a setting that only a node has.
func (o *settingFlags) changesNode(c *cobra.Command) bool { return o.name != "" || reservesCapacity(c) }

// changesRegistration reports whether the flags change a setting that only a registered machine has.
func (o *settingFlags) changesRegistration() bool { return o.changesPassword() || o.ownership != "" }

// apply changes the settings of the machine m in one request, and prints the results.
func (o *settingFlags) apply(a *cmdutil.App, c *cobra.Command, f cmdutil.Fleet, m api.MachineDetail) error {
	switch {
	case o.changesNode(c) && m.Node == nil:
		return api.Problemf(api.CodeConflict, "machine %s is not a node yet, so it has no name or capacity to set", m.Name)
	case o.changesRegistration() && m.ServerUUID == "", c.Flags().Changed("note") && m.MachineID == "":
		return api.Problemf(api.CodeConflict, "machine %s has not registered, so it has no such setting yet", m.Name)
	}

	// Only renaming the node can restart placements. The change needs no confirmation prompt, unless
	// setOwnership clears Harmless below.
	change := cmdutil.Change{Harmless: true, DisturbsNothing: o.name == ""}
	r := settingsRequest{MachineChange: api.MachineChange{IDs: []string{cmp.Or(m.MachineID, m.NodeID, m.ServerUUID)}}}
	if o.name != "" {
		r.Hostname = &o.name
		r.describe("rename node "+m.Node.Name()+" to "+o.name, "renamed to "+o.name)
	}
	if c.Flags().Changed("note") {
		r.setNote(m, o.note)
	}
	if reservesCapacity(c) {
		r.Reservoir = o.reservoirChange(c)
		r.describe("change the reserved capacity of machine "+m.Name,
			"reserved capacity: "+cmp.Or(display.Capacity(r.Reservoir.Apply(m.Node.Reservoir)), "none"))
	}
	if o.ownership != "" {
		was, err := f.MachinePower(c.Context(), m.PowerID())
		if err != nil {
			return err
		}
		r.setOwnership(m, was, o.ownership, &change)
	}
	if o.changesPassword() {
		// Read the password before any other prompt. Otherwise that prompt could take a piped password as
		// its answer, and print it in an error.
		if err := o.readPassword(c.Context(), a, m); err != nil {
			return err
		}
		r.setPassword(m, o)
	}

	change.Action = strings.Join(r.actions, ", and ")
	send := func(ctx context.Context) ([]api.MachineSettings, error) {
		r.Labels.Confirm = change.Agreed.Modules // a new name can give a module's data another path
		return f.ChangeMachines(ctx, r.MachineChange)
	}
	if _, err := cmdutil.Perform(a, c, &change, send); err != nil {
		return err
	}
	return r.printResults(c.Context(), a, f, m)
}

func (r *settingsRequest) printResults(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, m api.MachineDetail) error {
	if !a.Structured() {
		for _, result := range r.results {
			fmt.Fprintln(a.Stdout, display.Clean(m.Name+": "+result))
		}
		return nil
	}
	changed, err := findWholeMachine(ctx, f, m.ID)
	if err != nil {
		return err
	}
	return a.WriteStructured(a.Stdout, changed)
}

func (r *settingsRequest) setNote(m api.MachineDetail, note string) {
	result := "note saved"
	if note == "" {
		result = "note removed"
	}
	r.Note = &note
	r.describe("set the note of machine "+m.Name, result)
}

func (o *settingFlags) reservoirChange(c *cobra.Command) (r api.ReservoirChange) {
	given := c.Flags().Changed
	if given("reserve-cpu-millis") {
		r.CPUMillis = &o.reserve.CPUMillis
	}
	if given("reserve-memory-mib") {
		r.MemoryMiB = &o.reserve.MemoryMiB
	}
	if given("reserve-disk-mib") {
		r.DiskMiB = &o.reserve.DiskMiB
	}
	return r
}

// setOwnership adds a change of ownership to the request. oldMachine holds the machine's present
// ownership and BMC. If the machine stops belonging to the fleet, setOwnership also edits *change so
// that the operator is warned and asked to confirm.
func (r *settingsRequest) setOwnership(m api.MachineDetail, oldMachine api.MachinePower, to api.Ownership, change *cmdutil.Change) {
	word := string(to)
	if to == api.FleetOwned {
		word = "fleet-owned"
	}
	result := "marked as " + word
	if to == api.SharedMachine && oldMachine.Ownership != to {
		change.Harmless = false
		change.Warning = "any BMC that it has is removed, and any erasure ends; muster can no longer fence it by power"
	}
	if to == api.SharedMachine && oldMachine.BMC != nil {
		result += "; its BMC was removed"
	}
	r.Ownership = to
	r.describe("mark machine "+m.Name+" as "+word, result)
}

// readPassword reads the new root password or its hash into o.password. If the command changes several
// machines, it reads the password only for the first.
func (o *settingFlags) readPassword(ctx context.Context, a *cmdutil.App, m api.MachineDetail) (err error) {
	switch {
	case o.noPassword, o.password != api.RootPassword{}:
		// No password is needed, or it has already been read.
	case a.Flags.DryRun: // A dry run never prompts.
		o.password.Password = "a stand-in for the dry run"
	case o.readPasswordHash:
		o.password.Hash, err = cmdutil.ReadInterruptibly(ctx, func() (string, error) { return cmdutil.ReadLine(a.Stdin) })
		o.password.Hash = strings.TrimSpace(o.password.Hash)
	case a.Flags.Selection != nil:
		o.password.Password, err = a.PromptSecret(ctx, "Root password for all selected machines: ")
	default:
		o.password.Password, err = a.PromptSecret(ctx, "Root password for "+display.Clean(m.Name)+": ")
	}
	if err != nil {
		return fmt.Errorf("cannot read the root password: %w", err)
	}
	return nil
}

func (r *settingsRequest) setPassword(m api.MachineDetail, o *settingFlags) {
	if o.noPassword {
		r.ClearRootPassword = true
		r.describe("delete the root password of machine "+m.Name, "root password cleared; a running machine keeps its password until it reboots")
		return
	}
	r.RootPassword = &o.password
	r.describe("set the root password of machine "+m.Name, "root password set; it takes effect at the next boot")
}
