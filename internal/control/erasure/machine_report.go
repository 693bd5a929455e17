package erasure

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/auth"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/power"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/lifecycle"
)

// Audit actions of a machine that boots to erase its disks.
const (
	actionRegisterErasureKey = "register_erasure_key"
	actionRefuseErasureBoot  = "refuse_erasure_boot"
	actionBootToErase        = "boot_to_erase"
)

func (op Operations) RegisterErasureKey(ctx context.Context, mac string, r api.ErasureKeyRequest) (api.ErasureContact, error) {
	others, err := op.replicas.OtherAddresses(ctx)
	if err != nil {
		return api.ErasureContact{}, err
	}
	nodeID, err := op.SaveErasureKey(ctx, op.Now(), op.by, mac, r)
	if err != nil {
		return api.ErasureContact{}, err
	}
	return api.ErasureContact{NodeID: nodeID, URLs: append([]string{op.URL}, others...), CA: string(op.Authority.PEM())}, nil
}

// SaveErasureKey stores the key of the machine that a booter serves at a NIC, in place of that
// of its earlier boot. It returns the machine's node, or a not-found error if no erasure is due.
func (s *Service) SaveErasureKey(ctx context.Context, now time.Time, by api.Caller, mac string, r api.ErasureKeyRequest) (nodeID string, err error) {
	if mac, err = netboot.ParseMAC(mac); err != nil {
		return "", err
	}
	hash, err := hex.DecodeString(r.KeyHash)
	if err != nil || len(hash) != sha256.Size {
		return "", api.Invalid("key_hash", "must be a SHA-256 hash in hex")
	}
	err = s.Write(ctx, "registering an erasure key", now, by, func(t *store.Tx) error {
		record, err := store.FindBootRecord(t, mac)
		if err != nil {
			return err
		}
		x, err := store.FindOpenMachineErasure(t, record.ServerUUID)
		if err != nil {
			return err
		}
		if x == nil || !x.IsDue() {
			return api.Problemf(api.CodeNotFound, "no erasure is due for the machine with NIC %s", mac)
		}
		nodeID = x.NodeID
		if store.ConstantTimeEqual(x.KeyHash, hash) {
			return nil
		}
		if b, err := store.FindBMC(t, x.ServerUUID); err != nil {
			return err
		} else if awaitsPowerCycle(b, x, t.Now) {
			return api.Problemf(api.CodeConflict, "machine %s may not start to erase until its BMC has restarted it", x.ServerUUID)
		}
		if _, err := t.Audit(actionRegisterErasureKey, store.NodeSubject(x.NodeID), db.Detail{"booter": r.Booter, "mac": mac}); err != nil {
			return err
		}
		x.KeyHash, x.Recognized = hash, false
		return t.PutMachineErasure(x)
	})
	return nodeID, err
}

func (op Operations) ReportMachineErasure(ctx context.Context, r api.MachineErasureReport) (api.MachineErasureReceipt, error) {
	now := op.Now()
	receipt, err := op.SaveMachineErasureReport(ctx, now, op.by, r)
	if api.IsCode(err, api.CodeUnauthenticated) {
		err = op.SecretLimiter.Reject(now, op.by.Source, err)
	}
	return receipt, err
}

// SaveMachineErasureReport authenticates and handles a report from a machine that has booted to
// erase its disks. by has only a source address.
func (s *Service) SaveMachineErasureReport(ctx context.Context, now time.Time, by api.Caller, r api.MachineErasureReport) (receipt api.MachineErasureReceipt, err error) {
	if (r.Machine == nil) == (r.Erasure == nil) {
		return receipt, api.Invalid("machine", "a report has either machine or erasure")
	}
	authenticate := func(from db.Querier) (*store.MachineErasure, error) {
		x, err := store.FindMachineErasure(from, r.NodeID)
		if err == nil && (x == nil || !store.ConstantTimeEqual(x.KeyHash, store.HashSecret(r.Key)) || !x.Recognized && r.Machine == nil) {
			err = auth.Unauthenticated()
		}
		return x, err
	}
	// An anonymous caller must not be able to queue for the database's writer.
	if err := s.Read(ctx, "authenticating", func(from *db.ReadTx) error { _, err := authenticate(from); return err }); err != nil {
		return receipt, err
	}
	var refusal string
	err = s.Write(ctx, "saving the report of an erasing machine", now, api.Caller{NodeID: r.NodeID, Source: by.Source}, func(t *store.Tx) error {
		receipt, refusal = api.MachineErasureReceipt{}, ""
		x, err := authenticate(t)
		if err != nil {
			return err
		}
		if r.Erasure != nil {
			receipt.ErasureReceipt, err = saveErasureReport(t, *r.Erasure, true)
			return err
		}
		if !x.Recognized && x.IsOpen() {
			if refusal, err = recognizeMachine(t, x, *r.Machine); err != nil || refusal != "" {
				return err
			}
		}
		receipt, err = findErasureWork(t, r.NodeID)
		return err
	})
	if err == nil && refusal != "" { // the caller does not learn which of its values was wrong
		err = api.Problemf(api.CodeForbidden, "this is not the machine whose erasure was approved; see muster machine show %s", r.NodeID)
	}
	return receipt, err
}

// recognizeMachine lets a machine start to erase if it is the approved one. Otherwise it records
// and returns the difference.
func recognizeMachine(t *store.Tx, x *store.MachineErasure, booted api.ErasingMachine) (difference string, err error) {
	open, err := store.FindOpenErasures(t, x.NodeID)
	if err != nil {
		return "", err
	}
	attached := func(e api.Erasure) bool { return slices.ContainsFunc(booted.Disks, e.Disk.Matches) }
	switch {
	case !api.SameUUID(booted.UUID, x.ServerUUID):
		difference = "has another UUID"
	case !slices.ContainsFunc(open, attached):
		difference = "has none of the approved disks"
	case open[0].MachineSerial != "" && !strings.EqualFold(strings.TrimSpace(booted.Serial), open[0].MachineSerial):
		difference = "has another serial number"
	}
	if difference != "" {
		return difference, refuseBoot(t, x, "the machine that booted "+difference)
	}
	t.AllowOverAuditBudget() // an admin approved the erasure, so its boot must not be refused
	if _, err := t.Audit(actionBootToErase, store.NodeSubject(x.NodeID), db.Detail{"server_uuid": x.ServerUUID}); err != nil {
		return "", err
	}
	if err := noteUnapprovedDisks(t, x, booted.Disks); err != nil {
		return "", err
	}
	x.Recognized, x.BootedAt, x.BootProblem = true, new(t.Now.UTC()), ""
	if err := t.PutMachineErasure(x); err != nil {
		return "", err
	}
	// The machine runs from memory now, so a replacement need not wait for its disks.
	n, err := store.FindNodeByID(t, x.NodeID)
	if err == nil {
		err = power.Fence(t, n, api.FenceAgent, "the machine booted to erase its disks")
	}
	for i := 0; i < len(open) && err == nil; i++ {
		err = offerErasure(t, &open[i], booted.Disks)
	}
	return "", err
}

// refuseBoot audits a problem only when it changes, because the machine keeps asking.
func refuseBoot(t *store.Tx, x *store.MachineErasure, problem string) error {
	if x.BootProblem == problem {
		return nil
	}
	x.BootProblem = problem
	if _, err := t.Audit(actionRefuseErasureBoot, store.NodeSubject(x.NodeID), db.Detail{"problem": problem}); err != nil {
		return err
	}
	return t.PutMachineErasure(x)
}

// noteUnapprovedDisks records the disks that were added since the machine's last inventory.
func noteUnapprovedDisks(t *store.Tx, x *store.MachineErasure, disks []api.Disk) error {
	for _, id := range x.ErasureIDs {
		e, err := store.FindErasure(t, id)
		if err != nil {
			return err
		}
		disks = slices.DeleteFunc(slices.Clone(disks), e.Disk.Matches)
	}
	for _, d := range disks {
		found := api.SkippedDisk{Disk: disklayout.AtRest(d), Reason: cmp.Or(d.Unusable, api.SkippedUnapproved), Failure: true}
		switch i := slices.IndexFunc(x.Skipped, func(s api.SkippedDisk) bool { return s.Disk.Describe() == d.Describe() }); {
		case i >= 0 && x.Skipped[i].Missing:
			x.Skipped[i] = found
		case i < 0 && len(x.Skipped) < 2*api.MaxOpenErasures:
			x.Skipped = append(x.Skipped, found)
		}
	}
	return nil
}

// offerErasure prepares e for a new boot of its machine.
func offerErasure(t *store.Tx, e *api.Erasure, attached []api.Disk) error {
	if expired, err := expireIfOverdue(t, e); err != nil || expired {
		return err
	}
	switch e.State {
	case api.ErasureWaiting:
		if err := t.TransitionErasure(e, lifecycle.ReleaseErasure, ""); err != nil {
			return err
		}
	case api.ErasureRunning:
		e.Restarts, e.Progress = e.Restarts+1, nil
		if err := t.PutErasure(e, e.State); err != nil {
			return err
		}
	}
	if i := slices.IndexFunc(attached, e.Disk.Matches); i < 0 {
		return t.TransitionErasure(e, lifecycle.FailErasure, "the disk is not attached to the machine")
	} else if attached[i].Unusable != "" {
		return t.TransitionErasure(e, lifecycle.FailErasure, attached[i].Unusable)
	} else if attached[i].Remote { // the node's inventory may not have shown it
		return t.TransitionErasure(e, lifecycle.FailErasure, remoteIsNotErased)
	}
	return nil
}

// findErasureWork returns a machine's open erasures or, once none is left, whether it should power
// off. It records the first time that it says so.
func findErasureWork(t *store.Tx, nodeID string) (receipt api.MachineErasureReceipt, err error) {
	x, err := store.FindMachineErasure(t, nodeID)
	if err != nil {
		return receipt, err
	}
	if x.IsOpen() {
		open, err := store.FindOpenErasures(t, nodeID)
		for _, e := range open {
			receipt.Erasures = append(receipt.Erasures, e.Request())
		}
		return receipt, err
	}
	ownership, err := power.FindOwnership(t, x.ServerUUID)
	receipt.PowerOff = x.Recognized && !x.KeepOn && ownership == api.FleetOwned
	if err != nil || !receipt.PowerOff || x.PoweredOffAt != nil {
		return receipt, err
	}
	t.LastSeenOnly, x.PoweredOffAt = true, new(t.Now.UTC())
	return receipt, t.PutMachineErasure(x)
}

// machineStartBlocker is startBlocker for a disk that is erased with its whole machine.
func machineStartBlocker(t *store.Tx, e api.Erasure) (string, error) {
	m, err := t.LoadMachine(e.ServerUUID)
	if err != nil {
		return "", err
	}
	if m.Node.ID != e.NodeID || !m.HasLeft() {
		return "its machine is in the fleet", nil
	}
	if o, err := power.FindOwnership(t, m.UUID); err != nil || o != api.FleetOwned {
		return sharedIsNeverErased, err
	}
	return machineDiskBlocker(t, m, disklayout.Attached{Identified: disklayout.Identified{Disk: e.Disk}})
}
