package store

import (
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/inventory"
)

// A node's hostname and serial number select it in commands and files, and so decide which labels
// and secrets it gets. Once a machine is admitted, a different one that it reports is therefore
// only kept in a warning, until an admin accepts it.

// WithholdSerial keeps a changed serial number in a warning, and puts that into f. The first
// change stays until an admin has decided, so that what is accepted is what was shown.
func (r *Registration) WithholdSerial(f *inventory.Facts) {
	switch pending := r.Pending(api.SourceSerial); {
	case pending != "" && pending != r.Serial:
		f.Serial = pending
	case f.Serial == "" || strings.EqualFold(f.Serial, r.Serial):
		r.SetWarnings(api.SourceSerial, nil)
	default:
		r.SetWarnings(api.SourceSerial, []api.InventoryWarning{{Field: "serial", Pending: f.Serial,
			Message: fmt.Sprintf("it reports the serial number %.64q, which selects nothing until an admin accepts it", f.Serial)}})
	}
}

// WithholdNames returns a machine that has just reported to its former hostname and serial
// number, unless an operator chose the new hostname.
func (t *Tx) WithholdNames(m *Machine, hostname, serial string) error {
	r, reported := m.Registration, m.Registration.Hostname
	if r.Serial = serial; reported == hostname {
		return nil
	}
	r.SetHostname(hostname)
	if strings.EqualFold(firstLabel(reported), firstLabel(hostname)) || strings.EqualFold(firstLabel(reported), "localhost") {
		return nil
	}
	if chosen, err := t.isChosenHostname(m, reported); err != nil || chosen {
		r.SetHostname(reported)
		return err
	}
	r.SetWarnings(api.SourceHostname, []api.InventoryWarning{{Field: "hostname", Pending: reported,
		Message: fmt.Sprintf("it reports the hostname %s, which selects nothing until an admin accepts it", reported)}})
	return nil
}

func firstLabel(hostname string) string {
	label, _, _ := strings.Cut(hostname, ".")
	return label
}

// isChosenHostname reports whether an operator imported the machine with this hostname, or declared
// it in the node's /etc/hostname.
func (t *Tx) isChosenHostname(m *Machine, name string) (bool, error) {
	imported, err := FindExpected(t, MatchedExpectedQuery, m.UUID)
	if err != nil || len(imported) > 0 && strings.EqualFold(imported[0].Hostname, name) {
		return err == nil, err
	}
	row, err := FindOwnDeclaration(t, m.Node.ID)
	if err != nil || !row.Found {
		return false, err
	}
	own, err := t.Store.OpenOwnInEffect(row)
	return slices.ContainsFunc(own.Resources, func(r resource.Resource) bool {
		return r.File != nil && r.File.Path == "/etc/hostname" && strings.TrimSpace(r.File.Content) == name
	}), err
}

// RecordPendingSerial records a withheld serial number as an identity anomaly, so that it can be
// accepted. An anomaly that the machine already has comes first.
func (t *Tx) RecordPendingSerial(r *Registration) error {
	pending := r.Pending(api.SourceSerial)
	if pending == "" {
		return nil
	}
	if n, err := FindHardware(t, HardwareByUUIDQuery, r.ServerUUID); err != nil || n == nil || n.Case != "" {
		return err
	}
	v := inventory.Verdict{Case: inventory.KeyMoved, Reason: fmt.Sprintf("it has this node's credential, but the serial number differs (serial %s, now %s)", r.Serial, pending)}
	return t.RecordIdentityAnomaly(r.ServerUUID, v, inventory.Facts{Serial: pending, MACs: r.MACs})
}

// ResolvePendingSerial accepts or discards the withheld serial number of a machine, if it has one.
func (t *Tx) ResolvePendingSerial(uuid string, accept bool, seq int64) error {
	r, err := FindRegistration(t, uuid)
	if err != nil || r == nil || r.Pending(api.SourceSerial) == "" {
		return err
	}
	if accept {
		r.Serial = r.Pending(api.SourceSerial)
		if owner, err := findNameOwner(t, r.Serial, uuid); err != nil {
			return err
		} else if owner != nil && !owner.isRowOf(r) {
			return api.Problemf(api.CodeConflict, "cannot accept the serial number of machine %s: the name %.64q %s; discard it with muster machine forget, and find out why it was reported",
				uuid, r.Serial, owner.Describe())
		}
	}
	r.SetWarnings(api.SourceSerial, nil)
	r.Seq = seq
	return t.PutRegistration(r, r.State)
}
