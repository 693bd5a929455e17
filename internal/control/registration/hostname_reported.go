package registration

import (
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
)

// withholdNames undoes the change of hostname and serial number that a machine's report has just made to
// its registration. Selectors match on these names, so a machine must not be able to choose its own.
// The arguments hostname and serial are the values from before the report.
//
// The reported hostname stays only if an operator chose it; otherwise it is noted in a warning, for an
// admin to accept.
func withholdNames(t *store.Tx, m *store.Machine, hostname, serial string) error {
	r := m.Registration
	r.Serial = serial
	reported := r.Hostname
	if reported == hostname {
		return nil
	}
	r.SetHostname(hostname)
	if strings.EqualFold(firstLabel(reported), firstLabel(hostname)) || strings.EqualFold(firstLabel(reported), "localhost") {
		return nil // the difference is not worth a warning
	}
	chosen, err := isChosenHostname(t, m, reported)
	if err != nil {
		return err
	}
	if chosen {
		r.SetHostname(reported)
		return nil
	}
	r.SetWarnings(api.SourceHostname, []api.InventoryWarning{{
		Field:   "hostname",
		Pending: reported,
		Message: fmt.Sprintf("it reports the hostname %s, which selects nothing until an admin accepts it", reported),
	}})
	return nil
}

func firstLabel(hostname string) string {
	label, _, _ := strings.Cut(hostname, ".")
	return label
}

// isChosenHostname reports whether an operator imported the machine with this hostname, or declared
// it in the node's /etc/hostname.
func isChosenHostname(t *store.Tx, m *store.Machine, name string) (bool, error) {
	imported, err := store.FindExpected(t, store.MatchedExpectedQuery, m.UUID)
	if err != nil {
		return false, err
	}
	if len(imported) > 0 && strings.EqualFold(imported[0].Hostname, name) {
		return true, nil
	}
	row, err := store.FindOwnDeclaration(t, m.Node.ID)
	if err != nil {
		return false, err
	}
	if !row.Found {
		return false, nil
	}
	own, err := t.Store.OpenOwnInEffect(row)
	return slices.ContainsFunc(own.Resources, func(r resource.Resource) bool {
		return r.File != nil && r.File.Path == "/etc/hostname" && strings.TrimSpace(r.File.Content) == name
	}), err
}

// recordPendingSerial records an identity anomaly if the machine has reported a new serial number, so that
// an admin can accept the number. It does nothing while the machine has another anomaly.
func recordPendingSerial(t *store.Tx, r *store.Registration) error {
	pending := r.Pending(api.SourceSerial)
	if pending == "" {
		return nil
	}
	hw, err := store.FindHardware(t, store.HardwareByUUIDQuery, r.ServerUUID)
	if err != nil {
		return err
	}
	if hw == nil || hw.Case != "" {
		return nil // no hardware is recorded for the machine, or it already has an anomaly
	}
	v := inventory.Verdict{
		Case:   inventory.KeyMoved,
		Reason: fmt.Sprintf("it has this node's credential, but the serial number differs (serial %s, now %s)", r.Serial, pending),
	}
	return t.RecordIdentityAnomaly(r.ServerUUID, v, inventory.Facts{Serial: pending, MACs: r.MACs})
}

// resolvePendingSerial accepts or discards the new serial number that a machine has reported, if there is
// one. seq is the number of the audit entry that records the admin's decision.
func resolvePendingSerial(t *store.Tx, uuid string, accept bool, seq int64) error {
	r, err := store.FindRegistration(t, uuid)
	if err != nil {
		return err
	}
	if r == nil || r.Pending(api.SourceSerial) == "" {
		return nil
	}
	if accept {
		r.Serial = r.Pending(api.SourceSerial)
		owner, err := store.FindSerialOwner(t, r.Serial, uuid)
		if err != nil {
			return err
		}
		if owner != nil && !owner.IsRowOf(r) {
			return api.Problemf(api.CodeConflict, "cannot accept the serial number of machine %s: the name %.64q %s; "+
				"discard it with muster machine forget --conflict, and find out why it was reported",
				uuid, r.Serial, owner.Describe())
		}
	}
	r.SetWarnings(api.SourceSerial, nil)
	r.Seq = seq
	return t.PutRegistration(r, r.State)
}
