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

// withholdNames returns a machine that has just reported to its former hostname and serial
// number, unless an operator chose the new hostname.
func withholdNames(t *store.Tx, m *store.Machine, hostname, serial string) error {
	r, reported := m.Registration, m.Registration.Hostname
	if r.Serial = serial; reported == hostname {
		return nil
	}
	r.SetHostname(hostname)
	if strings.EqualFold(firstLabel(reported), firstLabel(hostname)) || strings.EqualFold(firstLabel(reported), "localhost") {
		return nil
	}
	if chosen, err := isChosenHostname(t, m, reported); err != nil || chosen {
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
func isChosenHostname(t *store.Tx, m *store.Machine, name string) (bool, error) {
	imported, err := store.FindExpected(t, store.MatchedExpectedQuery, m.UUID)
	if err != nil || len(imported) > 0 && strings.EqualFold(imported[0].Hostname, name) {
		return err == nil, err
	}
	row, err := store.FindOwnDeclaration(t, m.Node.ID)
	if err != nil || !row.Found {
		return false, err
	}
	own, err := t.Store.OpenOwnInEffect(row)
	return slices.ContainsFunc(own.Resources, func(r resource.Resource) bool {
		return r.File != nil && r.File.Path == "/etc/hostname" && strings.TrimSpace(r.File.Content) == name
	}), err
}

// recordPendingSerial records a withheld serial number as an identity anomaly, so that it can be
// accepted. An anomaly that the machine already has comes first.
func recordPendingSerial(t *store.Tx, r *store.Registration) error {
	pending := r.Pending(api.SourceSerial)
	if pending == "" {
		return nil
	}
	if n, err := store.FindHardware(t, store.HardwareByUUIDQuery, r.ServerUUID); err != nil || n == nil || n.Case != "" {
		return err
	}
	v := inventory.Verdict{Case: inventory.KeyMoved, Reason: fmt.Sprintf("it has this node's credential, but the serial number differs (serial %s, now %s)", r.Serial, pending)}
	return t.RecordIdentityAnomaly(r.ServerUUID, v, inventory.Facts{Serial: pending, MACs: r.MACs})
}

// resolvePendingSerial accepts or discards the withheld serial number of a machine, if it has one.
func resolvePendingSerial(t *store.Tx, uuid string, accept bool, seq int64) error {
	r, err := store.FindRegistration(t, uuid)
	if err != nil || r == nil || r.Pending(api.SourceSerial) == "" {
		return err
	}
	if accept {
		r.Serial = r.Pending(api.SourceSerial)
		if owner, err := store.FindSerialOwner(t, r.Serial, uuid); err != nil {
			return err
		} else if owner != nil && !owner.IsRowOf(r) {
			return api.Problemf(api.CodeConflict, "cannot accept the serial number of machine %s: the name %.64q %s; discard it with muster machine forget --conflict, and find out why it was reported",
				uuid, r.Serial, owner.Describe())
		}
	}
	r.SetWarnings(api.SourceSerial, nil)
	r.Seq = seq
	return t.PutRegistration(r, r.State)
}
