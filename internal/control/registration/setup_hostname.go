package registration

import (
	"context"
	"fmt"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
)

// CheckHostnameAvailable returns a CodeConflict error if the hostname belongs to any machine other than
// the one with the given UUID.
func (s *Service) CheckHostnameAvailable(ctx context.Context, hostname, uuid string) error {
	return s.Read(ctx, "checking a hostname", func(r *db.ReadTx) error { return checkHostnameAvailable(r, hostname, uuid) })
}

func checkHostnameAvailable(from db.Querier, hostname, uuid string) error {
	name := inventory.Hostname(hostname)
	switch owner, err := store.FindHostnameOwner(from, name, uuid); {
	case err != nil:
		return err
	case owner == nil:
		return nil
	case owner.Expected != nil:
		return hostnameConflict("the name %s %s; choose another (--hostname), or remove that row (muster machine forget --imported %[1]s)",
			name, owner.Describe())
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

// chooseHostname returns the hostname that a setup gives to a machine. It is the first of these:
//
//   - requestedName, unless it is empty
//   - the hostname that an operator imported for the machine, unless the machine has kept the name that it
//     had as a node before
//   - the first free name among the machine's current hostname and those of inventory.DefaultHostname
//
// In the first two cases, it is an error if another machine has the name.
func (s *Service) chooseHostname(ctx context.Context, in SetupInputs, requestedName string) (name string, err error) {
	r := in.Registration
	if requestedName == "" && in.Expected != nil && in.Kept.IsZero() {
		requestedName = in.Expected.Hostname
	}
	if requestedName != "" {
		return requestedName, s.CheckHostnameAvailable(ctx, requestedName, r.ServerUUID)
	}
	var earlier []string // the machine's current name, if that is usable
	label := firstLabel(r.Hostname)
	if api.ValidHostname(label) && !strings.EqualFold(label, "localhost") && !isNamedAfterNIC(label) {
		earlier = append(earlier, label)
	}
	err = s.Read(ctx, "choosing a hostname", func(from *db.ReadTx) (err error) {
		name, err = store.FindFreeHostname(from, r.ServerUUID, func(attempt int) string {
			if attempt < len(earlier) {
				return earlier[attempt]
			}
			return inventory.DefaultHostname(r.Serial, r.ServerUUID, attempt-len(earlier))
		})
		return err
	})
	return name, err
}

// isNamedAfterNIC reports whether a hostname is a MAC address written with dashes, which is the placeholder
// that the enrollment image gives a machine.
func isNamedAfterNIC(hostname string) bool {
	_, err := api.ParseMAC(hostname)
	return err == nil && strings.Contains(hostname, "-")
}

// assignHostname gives a machine the hostname of its setup plan. It fails if another machine has taken the
// name since the plan was made.
func assignHostname(from db.Querier, r *store.Registration, planned string) error {
	r.SetHostname(planned)
	r.ReportedHostname = planned // the machine will report this name once it is set up
	return checkHostnameAvailable(from, planned, r.ServerUUID)
}
