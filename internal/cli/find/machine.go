package find

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/status"
)

// A Record is a kind of record that a machine can have, such as its registration or its node. Its
// methods resolve a machine's name to the ID of that record, which the API's operations take.
//
// A name can match several entries in the control plane's list of machines. If they may all describe
// the same physical machine (see status.IsAmbiguous), the entry that has this kind of record is
// chosen. Having the record never decides between different machines.
type Record struct {
	// id returns the ID of a machine's record, or "" if the machine has no such record.
	id func(api.MachineView) string
	// missingText completes the error "machine NAME ..." for a machine without the record.
	// missingCode is that error's code, and defaults to CodeNotFound.
	missingText string
	missingCode api.Code
	// preferred, if set, picks among several entries that a name matches, such as a known machine
	// and a newcomer that reports the same identifiers. Select returns only the entries for which
	// this function is true.
	preferred func(api.MachineView) bool
	// allowsDeleted lets a full UUID stand for a machine that muster no longer lists.
	allowsDeleted bool
}

// These are the kinds of record that commands act on.
var (
	// Nodes finds a machine's live node, or else its newest decommissioned node.
	Nodes = Record{
		id:          func(v api.MachineView) string { return v.NodeID },
		missingText: "has no node",
		preferred:   func(v api.MachineView) bool { return v.NodeID != "" && v.NodeState != api.NodeDecommissioned },
	}
	// Registrations finds a machine's registration, whose ID is the machine's UUID.
	Registrations = Record{id: serverUUID, missingText: "has no registration"}
	// Conditions is like Registrations, with an error text for the commands that show hardware faults.
	Conditions = Record{
		id:          serverUUID,
		missingText: "has not registered, so its hardware is unchecked; until then muster reads no health from its BMC",
	}
	// RegistrationsOrDeleted is like Registrations, but also accepts the UUID of a deleted machine. It is
	// for commands that act on data which outlives a registration, such as the marker (tombstone)
	// that keeps an expunged machine from registering again.
	RegistrationsOrDeleted = Record{id: serverUUID, missingText: Registrations.missingText, allowsDeleted: true}
	// Imports finds the row that "muster machine import" stored for a machine.
	Imports = Record{id: func(v api.MachineView) string { return v.ExpectedID }, missingText: "has no imported row"}
	// Conflicts finds a machine whose identity conflicts with another machine's, and awaits an
	// operator's decision.
	Conflicts = Record{
		id:          func(v api.MachineView) string { return idIf(len(v.ConflictActions) > 0, v.MachineID) },
		missingText: "has no identity conflict, so there is nothing to resolve",
		missingCode: api.CodeConflict,
	}
	// Power finds the ID under which a machine's BMC and power state are stored.
	Power = Record{
		id:            api.MachineView.PowerID,
		missingText:   "is neither registered nor imported, so muster cannot identify its BMC",
		missingCode:   api.CodeConflict,
		allowsDeleted: true,
	}
	// Views finds the ID of a machine's api.MachineView, unless muster knows the machine only from
	// its network boot requests.
	Views = Record{
		id:          func(v api.MachineView) string { return idIf(v.MachineID != "" || v.PowerID() != "", v.ID) },
		missingText: "is neither registered nor imported",
		missingCode: api.CodeConflict,
	}
	// History finds the UUID of a machine that is or was registered. Use it only in commands that change
	// nothing, because it accepts the name of a former node, whose machine may be a different node by now.
	History = Record{
		id:            func(v api.MachineView) string { return idIf(isOrWasRegistered(v), v.UUID) },
		missingText:   "has not registered",
		preferred:     isOrWasRegistered,
		allowsDeleted: true,
	}
)

func serverUUID(v api.MachineView) string { return v.ServerUUID }

func isOrWasRegistered(v api.MachineView) bool { return v.ServerUUID != "" || v.NodeID != "" }

func idIf(exists bool, id string) string {
	if exists {
		return id
	}
	return ""
}

// existsFor reports whether the machine v has this kind of record.
func (r Record) existsFor(v api.MachineView) bool { return r.id(v) != "" }

// ID returns the record's ID for the machine that ref names: by its hostname, serial number, MAC address,
// IP address or UUID, or by the ID of any of its records.
func (r Record) ID(ctx context.Context, f api.Fleet, ref string) (string, error) {
	if cmdutil.IsTargetID(ctx, ref) { // ref is an ID that the command has already resolved
		return ref, nil
	}
	t, err := r.target(ctx, f, ref)
	return t.ID, err
}

// target returns the record's ID and the machine's title, for the machine that ref names. It fails if
// the machine lacks the record, unless ref is a UUID and the Record allows deleted machines.
func (r Record) target(ctx context.Context, f api.Fleet, ref string) (cmdutil.Target, error) {
	uuid, parseErr := api.ParseUUID(ref)
	mayBeDeleted := r.allowsDeleted && parseErr == nil
	deleted := cmdutil.Target{ID: uuid, Name: uuid}

	v, err := r.Machine(ctx, f, ref)
	switch {
	case mayBeDeleted && api.IsCode(err, api.CodeNotFound):
		return deleted, nil
	case err != nil:
		return cmdutil.Target{}, err
	case r.existsFor(v):
		return r.targetOf(v), nil
	case mayBeDeleted && api.SameUUID(v.UUID, uuid):
		return deleted, nil
	}
	missing := api.Problemf(cmp.Or(r.missingCode, api.CodeNotFound), "machine %s %s", v.Name, r.missingText)
	if v.Registration == api.SettingUp {
		return cmdutil.Target{}, cmdutil.WithHint(missing, "it is being set up; wait for that, or run muster machine cancel-setup "+v.ID)
	}
	// Lacking substitutes a more helpful error if the machine is still in its first network boot.
	return cmdutil.Target{}, Lacking(ctx, f, v, cmdutil.WithHint(missing, "muster machine show "+v.ID))
}

func (r Record) targetOf(v api.MachineView) cmdutil.Target {
	return cmdutil.Target{ID: r.id(v), Name: Title(v)}
}

// Machine returns the one machine that ref names, preferring a machine that has this kind of
// record. The result may still lack the record; that is not an error.
func (r Record) Machine(ctx context.Context, f api.Fleet, ref string) (api.MachineView, error) {
	v, err := r.lookUp(ctx, f, ref)
	if !api.IsCode(err, api.CodeNotFound) {
		return v, err
	}
	// ref may name another kind of object, such as a placement, that leads to exactly one machine.
	id, err := OtherKind(ctx, f, ref, KindMachine, err)
	if err != nil {
		return v, err
	}
	return r.lookUp(ctx, f, id)
}

// lookUp is like Machine, but does not try ref as the name of another kind of object.
func (r Record) lookUp(ctx context.Context, f api.Fleet, ref string) (v api.MachineView, err error) {
	if strings.TrimSpace(ref) == "" { // An empty filter would match every machine.
		return v, notFound(ref)
	}
	found, err := MachineViews(ctx, f, api.MachineViewFilter{Name: ref, Current: true})
	if err != nil {
		return v, err
	}

	// If different machines have the name, choose the one whose name is most reliable: for example, an
	// approved machine wins over an unapproved one. Which of them has the record plays no part. A
	// destructive command does not guess, because the operator may mean the unapproved machine.
	mayGuess := !cmdutil.IsDestructive(ctx)
	if mayGuess && status.IsAmbiguous(ref, found) {
		found = status.MostTrusted(ref, found)
	}
	if status.IsAmbiguous(ref, found) {
		return v, ambiguous(ref, found)
	}

	// If no match has the record or is registered, the name may belong to a decommissioned node.
	if len(found) == 0 {
		return formerNode(ctx, f, ref)
	}
	if !slices.ContainsFunc(found, func(v api.MachineView) bool { return r.existsFor(v) || v.ServerUUID != "" }) {
		if former, err := formerNode(ctx, f, ref); err == nil && r.existsFor(former) {
			return former, nil
		}
	}

	// Prefer the entries that have the record. A machine in an identity conflict stays a candidate too, so
	// that a destructive command meant for it cannot hit the known machine that it conflicts with.
	found = prefer(found, func(v api.MachineView) bool { return r.existsFor(v) || v.MachineState == api.MachineConflict })
	// If ref is the UUID under which one of the entries is registered, that entry wins.
	found = prefer(found, func(v api.MachineView) bool { return r.existsFor(v) && strings.EqualFold(v.ServerUUID, ref) })
	if r.preferred != nil {
		found = prefer(found, r.preferred)
	}
	if mayGuess {
		found = status.MostTrusted(ref, found)
	}
	if len(found) > 1 {
		return v, ambiguous(ref, found)
	}
	return found[0], nil
}

// formerNode finds the newest decommissioned node whose ID, hostname or machine's UUID is ref, and
// returns it in the form of a MachineView. The list of machines cannot find every such node, because it
// has only each machine's newest node, and no node of a machine that was deleted.
func formerNode(ctx context.Context, f api.Fleet, ref string) (v api.MachineView, err error) {
	ns, err := api.All(ctx, f.Nodes, api.NodeFilter{Name: ref, State: api.NodeDecommissioned})
	if err != nil {
		return v, err
	}
	low := strings.ToLower(strings.TrimSpace(ref))
	// A machine can choose its own hostname, so a ref that is a UUID must never match a hostname.
	if _, err := api.ParseUUID(low); err == nil {
		ns = slices.DeleteFunc(ns, func(n api.Node) bool { return n.ID != low && !api.SameUUID(n.ServerUUID, low) })
	}

	// A node whose ID is ref wins. Otherwise keep only the newest node of each machine.
	var found []api.MachineView
	for _, n := range slices.Backward(prefer(ns, func(n api.Node) bool { return n.ID == low })) {
		if !slices.ContainsFunc(found, func(v api.MachineView) bool { return v.UUID == n.ServerUUID }) {
			found = append(found, api.MachineView{
				ID:         n.ID,
				Name:       cmp.Or(n.Hostname, n.Serial, n.ID),
				Status:     api.StatusRemoved,
				Serial:     n.Serial,
				UUID:       n.ServerUUID,
				NodeID:     n.ID,
				NodePolicy: n.Policy,
				NodeState:  n.State,
				Labels:     n.Labels,
			})
		}
	}
	switch len(found) {
	case 0:
		return v, notFound(ref)
	case 1:
		return found[0], nil
	}
	return v, ambiguous(ref, found)
}

func notFound(ref string) error {
	return cmdutil.WithHint(status.NotFound(ref), "list machines with muster machine ls, and forgotten nodes with --former")
}

func ambiguous(ref string, found []api.MachineView) error {
	ids := firstFew(found, func(v api.MachineView) string { return status.FullID(&v) + " (" + Title(v) + ")" })
	return cmdutil.WithHint(cmdutil.Usagef("%q matches %d machines: %s", ref, len(found), ids), "name it by one of these IDs")
}

// Title returns a machine's name followed by its serial number, or only the name if the two are equal.
func Title(v api.MachineView) string {
	if strings.EqualFold(v.Name, v.Serial) {
		return display.Clean(v.Name)
	}
	return display.Clean(strings.TrimSpace(v.Name + " " + v.Serial))
}

// Select returns the machines that "machine ls" lists for selector, and that have the record.
func (r Record) Select(ctx context.Context, f api.Fleet, selector string) ([]api.MachineView, error) {
	views, err := MachineViews(ctx, f, api.MachineViewFilter{Selector: selector, Current: true})
	return slices.DeleteFunc(views, func(v api.MachineView) bool {
		isPreferred := r.preferred == nil || r.preferred(v)
		return !r.existsFor(v) || !isPreferred
	}), err
}

// Finder returns a cmdutil.Finder whose targets are records of this kind. The Finder reads *r only when
// the command runs, so a command can still choose the kind of record according to its flags.
func (r *Record) Finder() cmdutil.Finder {
	return cmdutil.Finder{
		ByName: func(ctx context.Context, f cmdutil.Fleet, name string) (cmdutil.Target, error) {
			return r.target(ctx, f, name)
		},
		BySelector: func(ctx context.Context, f cmdutil.Fleet, selector string) (ts []cmdutil.Target, err error) {
			views, err := r.Select(ctx, f, selector)
			for _, v := range views {
				ts = append(ts, r.targetOf(v))
			}
			return ts, err
		},
	}
}

// Machine returns the machine that ref names, for a command that only displays it.
func Machine(ctx context.Context, f api.Fleet, ref string) (api.MachineDetail, error) {
	d, err := f.MachineView(ctx, ref)
	switch {
	case api.IsCode(err, api.CodeNotFound):
		d.MachineView, err = formerNode(ctx, f, ref)
	case api.IsCode(err, api.CodeInvalid):
		err = cmdutil.WithHint(cmdutil.Usagef("%v", err), "muster machine ls -o wide")
	}
	if !api.IsCode(err, api.CodeNotFound) {
		return d, err
	}
	id, err := OtherKind(ctx, f, ref, KindMachine, err)
	if err != nil {
		return d, err
	}
	return f.MachineView(ctx, id)
}

// Argument returns how a suggested command names a machine: by its serial number, which is printed on the
// chassis, or by its UUID if the serial number could also stand for another machine.
func Argument(ctx context.Context, f api.Fleet, r api.Registration) string {
	d, err := f.MachineView(ctx, r.ServerUUID)
	if err != nil {
		return r.ServerUUID
	}
	return status.Argument(&d.MachineView, d.Serial)
}

// Node returns the node of the machine that ref names. See Nodes.
func Node(ctx context.Context, f api.Fleet, ref string) (api.Node, error) {
	id, err := Nodes.ID(ctx, f, ref)
	if err != nil {
		return api.Node{}, err
	}
	// A filtered list is far cheaper than a request for the node's details.
	ns, err := api.All(ctx, f.Nodes, api.NodeFilter{Name: id})
	if err != nil {
		return api.Node{}, err
	}
	if i := slices.IndexFunc(ns, func(n api.Node) bool { return n.ID == id }); i >= 0 {
		return ns[i], nil
	}
	return api.Node{}, notFound(ref)
}

// NodeID is like Node, for an optional filter: it returns "" if ref is empty.
func NodeID(ctx context.Context, f api.Fleet, ref string) (string, error) {
	if ref == "" {
		return "", nil
	}
	return Nodes.ID(ctx, f, ref)
}

// Registration returns the registration of the machine that ref names.
func Registration(ctx context.Context, f api.Fleet, ref string) (api.Registration, error) {
	uuid, err := Registrations.ID(ctx, f, ref)
	if err != nil {
		return api.Registration{}, err
	}
	return f.Registration(ctx, uuid)
}

// Names maps the UUIDs and node IDs of all registered machines to the machines' names, so that a list
// can show names in place of IDs. The map is empty if the machines cannot be listed.
func Names(ctx context.Context, f api.Fleet) map[string]string {
	views, _ := MachineViews(ctx, f, api.MachineViewFilter{})
	names := map[string]string{}
	for _, v := range views {
		names[v.ServerUUID], names[v.NodeID] = v.Name, v.Name
	}
	delete(names, "")
	return names
}

// MachineViews returns every machine that matches filter, reading all pages of the list.
func MachineViews(ctx context.Context, f api.StatusService, filter api.MachineViewFilter) ([]api.MachineView, error) {
	views := []api.MachineView{}
	filter.Limit = api.MaxPageSize
	for {
		page, err := f.MachineViews(ctx, filter)
		if err != nil {
			return nil, err
		}
		views = append(views, page.Items...)
		if page.Next == "" {
			return views, nil
		}
		filter.After = page.Next
		filter.Current = false // The first request has already waited for the list to be up to date.
	}
}
