package store

// ActionFirmwareWarning is told of a node that comes with firmware which is below a
// stated minimum, or not known.
const ActionFirmwareWarning = "firmware_warning"

// warnOfFirmware is the last of a transaction: some doors make the node before they
// keep what its machine said. It is an event, since at most doors no person waits.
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
