package db

import (
	"context"
	"fmt"
	"math"
	"strings"

	"muster.internal/api"
)

// An ownedType is a type of object that belongs to a node, directly or through the node's machine.
// The audit log names such an object by a subject of the form TYPE/ID.
type ownedType struct {
	name string // the subject's prefix, before the slash
	// table and id are the table and column in which the subject's ID is looked up. If they are empty,
	// the subject's ID is itself the node ID or server UUID, and needs no lookup.
	table, id string
	link      string // the column by which the table nodes is joined: node_id or server_uuid
	// isWork is set for placements and rollouts, which run on a machine but, unlike its disks or NICs, do not
	// describe the machine itself. MachineSubjects leaves these types out.
	isWork bool
}

// ownedTypes is the definition of what belongs to a node. Any other subject concerns the whole fleet.
var ownedTypes = []ownedType{
	{"node", "nodes", "node_id", "node_id", false},
	{"disk", "disks", "disk_id", "node_id", false},
	{"placement", "placements", "placement_id", "node_id", true},
	{"rollout", "rollouts", "rollout_id", "node_id", true}, // finds only one of its nodes; see api.Rollout.OnlyOn
	{"registration", "", "", "server_uuid", false},
	{"machine-of", "", "", "server_uuid", false},
	{"condition", "", "", "server_uuid", false},
	{"power", "", "", "server_uuid", false},
	{"machine", "machines", "machine_id", "server_uuid", false},
	{"boot-record", "boot_records", "mac", "server_uuid", false},
	{"expected-machine", "expected_machines", "expected_id", "server_uuid", false},
}

// owner returns two SQL fragments for finding the node that a subject of type t belongs to. The
// argument id is an SQL expression for the subject's ID. The first result is a FROM and WHERE clause
// that selects the node under the alias n, unless it is decommissioned. The second is the expression
// for Owner.Since.
func (t ownedType) owner(id string) (from, since string) {
	if t.table != "" {
		id = fmt.Sprintf("(SELECT t.%s FROM %s t WHERE t.%s = %s)", t.link, t.table, t.id, id)
	}
	since = "0"
	if t.link == "server_uuid" {
		since = "n.joined_seq" // the audit entry with which the machine became this node
	}
	return fmt.Sprintf("FROM nodes n WHERE n.state <> 'decommissioned' AND n.%s = %s", t.link, id), since
}

// ownerQueries holds the query for a subject's Owner, by type of subject. auditWithin is the SQL
// condition for the audit entries that belong to the nodes in LimitedNodes.
var ownerQueries, auditWithin = func() (map[string]*Query, string) {
	queries, within := map[string]*Query{}, "CASE"
	for _, t := range ownedTypes {
		from, since := t.owner("$1")
		queries[t.name] = Define("owner/"+t.name, "SELECT n.node_id, "+since+" "+from)
		// For an audit entry about this type of subject, the CASE yields the ID of the subject's
		// node, or NULL if the entry is older than Owner.Since.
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
	// Since is the sequence number from which the subject's audit entries belong to the node. Earlier
	// entries predate the node, and its machine may then have belonged to other operators.
	Since int64
}

// OwnerOf returns the node that an object belongs to. The object is named by its audit subject, such
// as "disk/ID". A node owns itself, whether or not it exists.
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

// neverVisible is the result of FirstVisible for a subject that belongs to none of the nodes that the
// operator may see.
const neverVisible = math.MaxInt64

// FirstVisible returns the sequence number of the first audit entry about a subject that the caller
// may see, or neverVisible. The result is 0 unless ctx has a Limit, which confines an operator to
// some nodes.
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

// machineSubjectsQuery lists the audit subjects of a machine. Its arguments are the machine's UUID in
// both byte orders.
var machineSubjectsQuery = func() *Query {
	const ofMachine = "server_uuid <> '' AND server_uuid IN ($1, $2)"
	// A BMC can be confirmed for a machine that is only listed in an imported inventory so far. The
	// BMC's subject, power/ID, then has the ID of that row in expected_machines instead of a UUID.
	parts := []string{"SELECT 'power/' || expected_id FROM expected_machines WHERE " + ofMachine}
	for _, t := range ownedTypes {
		selected := fmt.Sprintf("SELECT '%s/' || ", t.name)
		switch {
		case t.isWork: // placements and rollouts are not part of the machine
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

// MachineSubjects returns the audit subjects of a machine and of its nodes, disks, NICs and BMC. It
// covers both byte orders in which firmware reports a UUID (see api.SwapUUID), because a deleted
// machine may have registered again with the other one.
func (d *DB) MachineSubjects(ctx context.Context, uuid string) ([]string, error) {
	return Load(ctx, d.Read, "listing what belongs to a machine", func(r *ReadTx) ([]string, error) {
		return Select[string](r, machineSubjectsQuery, uuid, api.SwapUUID(uuid))
	})
}
