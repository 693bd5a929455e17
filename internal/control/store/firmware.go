package store

// ActionFirmwareWarning is the audit action for a new node whose firmware is unknown or
// below a configured minimum.
const ActionFirmwareWarning = "firmware_warning"

// warnOfFirmware audits firmware warnings for the nodes created in this transaction. It
// runs last, because some enrollment methods create the node before they store its
// inventory. The warning is an event because most enrollment methods are unattended.
func (t *tx) warnOfFirmware() error {
	for _, n := range t.adopted {
		below, err := belowMinimum(t, n.ServerUUID)
		if err == nil && len(below) > 0 {
			_, err = t.record(ActionFirmwareWarning, nodeSubject(n.ID), detail{"server_uuid": n.ServerUUID, "warnings": below})
		}
		if err != nil {
			return err
		}
	}
	return nil
}
