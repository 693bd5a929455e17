package store

import (
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/inventory"
)

// RecordIdentityAnomaly stores a registered machine's identity anomaly. A duplicate NIC anomaly
// clears when the machine stops reporting the NIC; other anomalies need an operator.
func (t *Tx) RecordIdentityAnomaly(uuid string, v inventory.Verdict, f inventory.Facts) error {
	n, err := FindHardware(t, HardwareByUUIDQuery, uuid)
	if err != nil || n == nil || n.Case == string(v.Case) && n.Reason == v.Reason || v.Case == "" && n.Case != string(inventory.NICTwice) {
		return err
	}
	if v.Case == "" {
		v.Reason = ""
	}
	seq, err := t.Audit("hardware_changed", "machine-of/"+uuid, db.Detail{"case": v.Case, "reason": v.Reason, "serial": f.Serial, "macs": f.MACs})
	if err != nil {
		return err
	}
	_, err = t.Exec(SetAnomalyQuery, uuid, string(v.Case), v.Reason, seq)
	return err
}
