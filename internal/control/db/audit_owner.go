package db

import (
	"context"
	"fmt"
	"math"
	"strings"

	"muster.internal/api"
)

// An ownedType is a type of audit subject that belongs to a node, directly or through the node's machine.
type ownedType struct {
	name      string
	table, id string // the row that has the subject's ID; without a table, the ID is the link itself
	link      string // the column that it shares with nodes: node_id or server_uuid
	isWork    bool   // it is what a machine does, and not one of its parts
}

// ownedTypes is the definition of what belongs to a node. Any other subject concerns the whole fleet.
var ownedTypes = []ownedType{
	{"node", "nodes", "node_id", "node_id", false},
	{"disk", "disks", "disk_id", "node_id", false},
	{"placement", "placements", "placement_id", "node_id", true},
	{"rollout", "rollouts", "rollout_id", "node_id", true}, // by one of its nodes; see api.Rollout.OnlyOn
	{"registration", "", "", "server_uuid", false},
	{"machine-of", "", "", "server_uuid", false},
	{"condition", "", "", "server_uuid", false},
	{"power", "", "", "server_uuid", false},
	{"machine", "machines", "machine_id", "server_uuid", false},
	{"boot-record", "boot_records", "mac", "server_uuid", false},
	{"expected-machine", "expected_machines", "expected_id", "server_uuid", false},
}

// owner returns SQL for the live node n of the subject with an ID, and for Owner.Since.
func (t ownedType) owner(id string) (from, since string) {
	if t.table != "" {
		id = fmt.Sprintf("(SELECT t.%s FROM %s t WHERE t.%s = %s)", t.link, t.table, t.id, id)
	}
	if since = "0"; t.link == "server_uuid" {
		since = "n.joined_seq"
	}
	return fmt.Sprintf("FROM nodes n WHERE n.state <> 'decommissioned' AND n.%s = %s", t.link, id), since
}

// ownerQueries are by type of subject. auditWithin selects the entries that belong to LimitedNodes.
var ownerQueries, auditWithin = func() (map[string]*Query, string) {
	queries, within := map[string]*Query{}, "CASE"
	for _, t := range ownedTypes {
		from, since := t.owner("$1")
		queries[t.name] = Define("owner/"+t.name, "SELECT n.node_id, "+since+" "+from)
		prefix := t.name + "/"
		from, _ = t.owner(fmt.Sprintf("substr(audit.subject, %d)", len(prefix)+1))
		within += fmt.Sprintf("\n WHEN substr(audit.subject, 1, %d) = '%s' THEN (SELECT n.node_id %s AND %s <= audit.seq)",
			len(prefix), prefix, from, since)
	}
	return queries, within + " END IN " + LimitedNodes
}()

// An Owner is the node to which an audit subject belongs.
type Owner struct {
	NodeID string // empty if there is none
	// Since is the subject's first entry that belongs to the node. The machine may have been another
	// team's before that.
	Since int64
}

// OwnerOf returns the owner of an audit subject, which is also how objects are named here. A node owns
// itself, whether or not it exists.
func (d *DB) OwnerOf(ctx context.Context, subject string) (Owner, error) {
	subjectType, id, _ := strings.Cut(subject, "/")
	switch {
	case subjectType == "node":
		return Owner{NodeID: id}, nil
	case ownerQueries[subjectType] == nil:
		return Owner{}, nil
	}
	return Load(ctx, d.Read, "finding the node of an object", func(r *ReadTx) (o Owner, err error) {
		_, err = r.Get(ownerQueries[subjectType], []any{id}, &o.NodeID, &o.Since)
		return o, err
	})
}

// neverVisible is the result of FirstVisible for a subject outside the limit.
const neverVisible = math.MaxInt64

// FirstVisible returns the sequence number from which a subject's entries are within the limit of ctx.
func (d *DB) FirstVisible(ctx context.Context, subject string) (int64, error) {
	limit := LimitOf(ctx)
	if limit == nil {
		return 0, nil
	}
	o, err := d.OwnerOf(ctx, subject)
	if !limit.Allows(o.NodeID) {
		return neverVisible, err
	}
	return o.Since, err
}

// machineSubjectsQuery takes a UUID in both byte orders.
var machineSubjectsQuery = func() *Query {
	const ofMachine = "server_uuid <> '' AND server_uuid IN ($1, $2)"
	// A BMC can be confirmed before its machine appears.
	parts := []string{"SELECT 'power/' || expected_id FROM expected_machines WHERE " + ofMachine}
	for _, t := range ownedTypes {
		selected := fmt.Sprintf("SELECT '%s/' || ", t.name)
		switch {
		case t.isWork:
		case t.table == "":
			parts = append(parts, selected+"$1", selected+"$2")
		case t.link == "server_uuid":
			parts = append(parts, selected+t.id+" FROM "+t.table+" WHERE "+ofMachine)
		default:
			parts = append(parts, selected+t.id+" FROM "+t.table+" WHERE node_id IN (SELECT node_id FROM nodes WHERE "+ofMachine+")")
		}
	}
	return Define("audit/machine-subjects", strings.Join(parts, "\nUNION "))
}()

// MachineSubjects returns the audit subjects of a machine, and of all its nodes, disks, NICs and its BMC.
// It covers both byte orders of the UUID, because a deleted machine may have returned with the other one.
func (d *DB) MachineSubjects(ctx context.Context, uuid string) ([]string, error) {
	return Load(ctx, d.Read, "listing what belongs to a machine", func(r *ReadTx) ([]string, error) {
		return Select[string](r, machineSubjectsQuery, uuid, api.SwapUUID(uuid))
	})
}
