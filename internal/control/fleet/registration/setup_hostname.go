package registration

import (
	"context"
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
)

var (
	nodeByHostnameQuery = db.Define("hostnames/node", `
SELECT node_id, server_uuid FROM nodes WHERE state <> 'decommissioned' AND lower(hostname) = $1 AND server_uuid <> $2 LIMIT 1`)
	setupByHostnameQuery = db.Define("hostnames/setup", `
SELECT server_uuid FROM registrations WHERE state = 'setting_up' AND lower(hostname) = $1 AND server_uuid <> $2 LIMIT 1`)
)

// CheckHostnameAvailable returns a conflict on the field hostname if the name belongs to a
// machine other than uuid.
func (s *Service) CheckHostnameAvailable(ctx context.Context, hostname, uuid string) error {
	return s.Read(ctx, "checking a hostname", func(r *db.ReadTx) error { return checkHostnameAvailable(r, hostname, uuid) })
}

// checkHostnameAvailable returns a conflict if another machine has the hostname through a
// live node, a running setup or an imported row. Case is ignored. The name that an
// unapproved machine reports does not count, because anyone on the boot network can send one.
func checkHostnameAvailable(from db.Querier, hostname, uuid string) error {
	name := inventory.Hostname(hostname)
	if name == "" {
		return nil
	}
	var node, owner string
	if found, err := from.Get(nodeByHostnameQuery, []any{name, uuid}, &node, &owner); err != nil {
		return err
	} else if found {
		return hostnameConflict("the name %s belongs to node %s (machine %s); choose another (--hostname), or remove that node first", name, node, owner)
	}
	if found, err := from.Get(setupByHostnameQuery, []any{name, uuid}, &owner); err != nil {
		return err
	} else if found {
		return hostnameConflict("the name %s belongs to machine %s, which is being set up; choose another (--hostname)", name, owner)
	}
	xs, err := store.FindExpected(from, expectedByHostnameQuery, name)
	if err != nil {
		return err
	}
	for _, x := range xs {
		if x.ServerUUID != uuid {
			return hostnameConflict("the name %s is reserved: it was imported for the machine with %s; choose another (--hostname), or remove that row (muster machine rm-expected %[1]s)",
				name, inventory.ExpectedEvidence(x.ExpectedRow))
		}
	}
	return nil
}

func hostnameConflict(format string, args ...any) error {
	p := api.Problemf(api.CodeConflict, "cannot set up the machine with this hostname")
	p.Errors = []api.FieldError{{Field: "hostname", Message: fmt.Sprintf(format, args...)}}
	return p
}

// assignHostname gives a machine the hostname of its setup plan. If the plan has none, the
// machine keeps its earlier or reported name, unless that now belongs to another machine.
func assignHostname(from db.Querier, r *store.Registration, planned string) error {
	if planned != "" {
		r.Hostname = planned
		return checkHostnameAvailable(from, planned, r.ServerUUID)
	}
	err := checkHostnameAvailable(from, r.Hostname, r.ServerUUID)
	if api.IsCode(err, api.CodeConflict) {
		r.Hostname = ""
		return nil
	}
	return err
}
