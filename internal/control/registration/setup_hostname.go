package registration

import (
	"context"
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
)

// CheckHostnameAvailable returns a conflict on the field hostname if the name belongs to a
// machine other than uuid.
func (s *Service) CheckHostnameAvailable(ctx context.Context, hostname, uuid string) error {
	return s.Read(ctx, "checking a hostname", func(r *db.ReadTx) error { return checkHostnameAvailable(r, hostname, uuid) })
}

func checkHostnameAvailable(from db.Querier, hostname, uuid string) error {
	name := inventory.Hostname(hostname)
	switch owner, err := store.FindHostnameOwner(from, name, uuid); {
	case err != nil || owner == nil:
		return err
	case owner.Expected != nil:
		return hostnameConflict("the name %s %s; choose another (--hostname), or remove that row (muster machine forget --import %[1]s)", name, owner.Describe())
	case owner.NodeID != "":
		return hostnameConflict("the name %s %s; choose another (--hostname), or rename or remove that node first", name, owner.Describe())
	default:
		return hostnameConflict("the name %s %s; choose another (--hostname)", name, owner.Describe())
	}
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
		r.SetHostname(planned)
		r.ReportedHostname = planned // the setup gives it to the machine
		return checkHostnameAvailable(from, planned, r.ServerUUID)
	}
	err := checkHostnameAvailable(from, r.Hostname, r.ServerUUID)
	if api.IsCode(err, api.CodeConflict) {
		r.SetHostname("")
		return nil
	}
	return err
}
