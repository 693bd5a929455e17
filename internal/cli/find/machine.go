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

// A Record is the record of a machine that a command acts on. The control plane says which machines a
// name can stand for. The record chooses among them only if they may be the same; see status.IsAmbiguous.
type Record struct {
	id func(api.MachineView) string // "" if the machine has no such record
	// lack completes the error for such a machine, which has the code CodeNotFound unless code is set.
	lack string
	code api.Code
	// usual, if set, decides between a machine and a conflict with it. Selectors match no others.
	usual func(api.MachineView) bool
	// deleted lets a full UUID stand for a machine that muster no longer lists.
	deleted bool
}

// The records. Each has the ID that the API's operations on it take.
var (
	// Nodes are a machine's live node, or else its newest.
	Nodes = Record{id: func(v api.MachineView) string { return v.NodeID }, lack: "has no node",
		usual: func(v api.MachineView) bool { return v.NodeID != "" && v.NodeState != api.NodeDecommissioned }}
	// Registrations have the machine's UUID as their ID.
	Registrations = Record{id: serverUUID, lack: "has no registration"}
	// Conditions are those of a registration.
	Conditions = Record{id: serverUUID,
		lack: "has not registered, so its hardware is unchecked; until then muster reads no health from its BMC"}
	// RegistrationsOrDeleted is for what outlives a registration, such as a tombstone.
	RegistrationsOrDeleted = Record{id: serverUUID, lack: Registrations.lack, deleted: true}
	// Imports are the rows of imported machines.
	Imports = Record{id: func(v api.MachineView) string { return v.ExpectedID }, lack: "has no imported row"}
	// Conflicts are the identities that await an operator's decision.
	Conflicts = Record{lack: "has no identity conflict, so there is nothing to resolve", code: api.CodeConflict,
		id: func(v api.MachineView) string { return idIf(len(v.ConflictActions) > 0, v.MachineID) }}
	// Power is a machine's power control.
	Power = Record{id: api.MachineView.PowerID, deleted: true, code: api.CodeConflict,
		lack: "is neither registered nor imported, so muster cannot identify its BMC"}
	// Views are the machines that have more than a boot record, by the ID of their api.MachineView.
	Views = Record{lack: "is neither registered nor imported", code: api.CodeConflict,
		id: func(v api.MachineView) string { return idIf(v.MachineID != "" || v.PowerID() != "", v.ID) }}
	// History has the UUID of a machine that is or was registered. Use it only in commands that change
	// nothing: it accepts the name of a former node, and the machine may have another by now.
	History = Record{id: func(v api.MachineView) string { return idIf(isOrWasRegistered(v), v.UUID) },
		lack: "has not registered", usual: isOrWasRegistered, deleted: true}
)

func serverUUID(v api.MachineView) string { return v.ServerUUID }

func isOrWasRegistered(v api.MachineView) bool { return v.ServerUUID != "" || v.NodeID != "" }

func idIf(exists bool, id string) string {
	if exists {
		return id
	}
	return ""
}

func (r Record) isOf(v api.MachineView) bool { return r.id(v) != "" }

// ID returns the record's ID for the machine that ref names: by its hostname, serial number, MAC address,
// IP address or UUID, or by the ID of any of its records.
func (r Record) ID(ctx context.Context, f api.Fleet, ref string) (string, error) {
	if cmdutil.IsTargetID(ctx, ref) {
		return ref, nil
	}
	t, err := r.target(ctx, f, ref)
	return t.ID, err
}

func (r Record) target(ctx context.Context, f api.Fleet, ref string) (cmdutil.Target, error) {
	v, err := r.Machine(ctx, f, ref)
	uuid, notUUID := api.ParseUUID(ref)
	switch {
	case err == nil && r.isOf(v):
		return r.targetOf(v), nil
	case r.deleted && notUUID == nil && (api.IsCode(err, api.CodeNotFound) || err == nil && api.SameUUID(v.UUID, uuid)):
		return cmdutil.Target{ID: uuid, Name: uuid}, nil
	case err == nil:
		err = api.Problemf(cmp.Or(r.code, api.CodeNotFound), "machine %s %s", v.Name, r.lack)
		err = Lacking(ctx, f, v, cmdutil.WithHint(err, "muster machine show "+v.ID))
	}
	return cmdutil.Target{}, err
}

func (r Record) targetOf(v api.MachineView) cmdutil.Target {
	return cmdutil.Target{ID: r.id(v), Name: Title(v)}
}

// Machine returns the one machine that ref names for a command on the record. It may lack the record.
func (r Record) Machine(ctx context.Context, f api.Fleet, ref string) (api.MachineView, error) {
	v, err := r.lookUp(ctx, f, ref)
	if !api.IsCode(err, api.CodeNotFound) {
		return v, err
	}
	id, err := OtherKind(ctx, f, ref, KindMachine, err)
	if err != nil {
		return v, err
	}
	return r.lookUp(ctx, f, id)
}

func (r Record) lookUp(ctx context.Context, f api.Fleet, ref string) (v api.MachineView, err error) {
	if strings.TrimSpace(ref) == "" { // as a filter, it would match every machine
		return v, notFound(ref)
	}
	found, err := MachineViews(ctx, f, api.MachineViewFilter{Name: ref, Current: true})
	if err != nil {
		return v, err
	}
	// A destructive command does not guess, because the operator may mean a machine that is not approved yet.
	narrow := func() {
		if !cmdutil.IsDestructive(ctx) {
			found = status.MostTrusted(ref, found)
		}
	}
	if status.IsAmbiguous(ref, found) {
		narrow()
	}
	if status.IsAmbiguous(ref, found) { // even if only one of them has the record
		return v, ambiguous(ref, found)
	}
	if !slices.ContainsFunc(found, func(v api.MachineView) bool { return r.isOf(v) || v.ServerUUID != "" }) {
		if v, err := formerNode(ctx, f, ref); len(found) == 0 || err == nil && r.isOf(v) {
			return v, err
		}
	}
	// A machine in conflict stays a candidate: a destructive command for it must not reach the known machine.
	found = prefer(found, func(v api.MachineView) bool { return r.isOf(v) || v.MachineState == api.MachineConflict })
	found = prefer(found, func(v api.MachineView) bool { return r.isOf(v) && strings.EqualFold(v.ServerUUID, ref) })
	if r.usual != nil {
		found = prefer(found, r.usual)
	}
	if narrow(); len(found) > 1 {
		return v, ambiguous(ref, found)
	}
	return found[0], nil
}

// formerNode returns, as a machine, the newest decommissioned node that has ref as its ID, hostname or
// machine's UUID. The control plane lists only the newest node of a machine, and none of a forgotten one.
func formerNode(ctx context.Context, f api.Fleet, ref string) (v api.MachineView, err error) {
	ns, err := api.All(ctx, f.Nodes, api.NodeFilter{Name: ref, State: api.NodeDecommissioned})
	if err != nil {
		return v, err
	}
	low := strings.ToLower(strings.TrimSpace(ref))
	if _, notUUID := api.ParseUUID(low); notUUID == nil { // a machine chose its name, so that never stands for a UUID
		ns = slices.DeleteFunc(ns, func(n api.Node) bool { return n.ID != low && !api.SameUUID(n.ServerUUID, low) })
	}
	var found []api.MachineView
	for _, n := range slices.Backward(prefer(ns, func(n api.Node) bool { return n.ID == low })) {
		if !slices.ContainsFunc(found, func(v api.MachineView) bool { return v.UUID == n.ServerUUID }) {
			found = append(found, api.MachineView{ID: n.ID, Name: cmp.Or(n.Hostname, n.Serial, n.ID), Status: api.StatusRemoved,
				Serial: n.Serial, UUID: n.ServerUUID, NodeID: n.ID, NodePolicy: n.Policy, NodeState: n.State, Labels: n.Labels})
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

// Title returns a machine's name, and its serial number unless that is the same.
func Title(v api.MachineView) string {
	if strings.EqualFold(v.Name, v.Serial) {
		return display.Clean(v.Name)
	}
	return display.Clean(strings.TrimSpace(v.Name + " " + v.Serial))
}

// Select returns the machines that "machine ls" lists for selector, and that have the record.
func (r Record) Select(ctx context.Context, f api.Fleet, selector string) ([]api.MachineView, error) {
	views, err := MachineViews(ctx, f, api.MachineViewFilter{Selector: selector, Current: true})
	return slices.DeleteFunc(views, func(v api.MachineView) bool { return !r.isOf(v) || r.usual != nil && !r.usual(v) }), err
}

// Finder returns the finder of a command that acts on the record that *r is when the command runs.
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
// chassis, or by its UUID if that could stand for another.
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
	ns, err := api.All(ctx, f.Nodes, api.NodeFilter{Name: id}) // far cheaper than the node's details
	if i := slices.IndexFunc(ns, func(n api.Node) bool { return n.ID == id }); i >= 0 {
		return ns[i], err
	}
	return api.Node{}, cmp.Or(err, notFound(ref))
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

// Names returns the names of the registered machines by their UUIDs and their nodes' IDs, for a list that
// refers to them. It returns none if the caller may not list machines.
func Names(ctx context.Context, f api.Fleet) map[string]string {
	views, _ := MachineViews(ctx, f, api.MachineViewFilter{})
	names := map[string]string{}
	for _, v := range views {
		names[v.ServerUUID], names[v.NodeID] = v.Name, v.Name
	}
	delete(names, "")
	return names
}

// MachineViews returns every server that matches filter.
func MachineViews(ctx context.Context, f api.StatusService, filter api.MachineViewFilter) ([]api.MachineView, error) {
	views := []api.MachineView{}
	for filter.Limit = api.MaxPageSize; ; {
		page, err := f.MachineViews(ctx, filter)
		if err != nil {
			return nil, err
		}
		views = append(views, page.Items...)
		filter.Current = false // the first page has waited
		if filter.After = page.Next; filter.After == "" {
			return views, nil
		}
	}
}
