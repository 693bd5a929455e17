package netboot

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
)

// BootRecords returns one page of the stored boot records.
func (s *Service) BootRecords(ctx context.Context, f api.BootFilter) (api.Page[api.BootRecord], error) {
	q := recordList.Page(f.Paging)
	db.EqualOneOf(q, "state", "state", f.State, api.BootStates)
	q.WhereIf(f.Address != "", "address = $1 AND address <> ''", f.Address)
	q.WhereIf(f.Machine != "",
		`server_uuid = $1 OR (SELECT r.macs FROM registrations r WHERE r.server_uuid = $1) LIKE '%' || mac || '%'`, f.Machine)
	q.Search(f.Search, "mac", "address", "service_tag")
	return db.Load(ctx, s.Snapshot, "listing boot records", func(r *db.ReadTx) (api.Page[api.BootRecord], error) {
		selected, err := store.SelectBootRecords(r, f.Selector)
		if err != nil {
			return api.Page[api.BootRecord]{}, err
		}
		page, err := db.ReadSelectedPage(r, q, scanAPIRecord, selected, func(b api.BootRecord) string { return b.MAC })
		if err != nil {
			return page, err
		}
		return page, store.MarkProxied(r, page.Items)
	})
}

func scanAPIRecord(scan db.Scan) (api.BootRecord, error) {
	r, err := store.ScanBootRecord(scan)
	if err != nil {
		return api.BootRecord{}, err
	}
	return r.BootRecord, nil
}

func apiRecords(found []*store.BootRecord) []api.BootRecord {
	rs := make([]api.BootRecord, 0, len(found))
	for _, r := range found {
		rs = append(rs, r.BootRecord)
	}
	return rs
}

// BootRecord returns a NIC's boot record. A NIC that was never reported appears as
// discovered, and no row is written.
func (s *Service) BootRecord(ctx context.Context, mac string) (api.BootRecord, error) {
	var b api.BootRecord
	mac, err := ParseMAC(mac)
	if err != nil {
		return b, err
	}
	err = s.Snapshot(ctx, "reading a boot record", func(r *db.ReadTx) error {
		rec, err := store.FindBootRecord(r, mac)
		if err != nil {
			return err
		}
		b, err = store.PublicBootRecord(r, rec)
		return err
	})
	return b, err
}

// TransitionBootRecord applies an enroll, decommission or reactivate event to a boot record.
func (op Operations) TransitionBootRecord(ctx context.Context, mac string, e api.Event) (api.BootRecord, error) {
	var b api.BootRecord
	mac, err := ParseMAC(mac)
	if err != nil {
		return b, err
	}
	if e != lifecycle.Enroll && e != lifecycle.Decommission && e != lifecycle.Reactivate {
		return b, api.Problemf(api.CodeNotFound, "a boot record has no event %s", e)
	}
	err = op.Write(ctx, string(e), op.Now(), op.by, func(t *store.Tx) error {
		m, i, err := LoadMachineByMAC(t, mac)
		if err != nil {
			return err
		}
		// A NIC of an expunged machine must not be reactivated. If the record is not bound to a machine,
		// look for the tombstone of the machine that reported this MAC address.
		if e == lifecycle.Reactivate && m.UUID == "" {
			holder, err := macOwner(t, mac)
			if err != nil {
				return err
			}
			if m.Tombstone, err = store.FindTombstone(t, holder); err != nil {
				return err
			}
		}
		// For the preview of a dry run, note that the machine could no longer boot from this NIC.
		if e == lifecycle.Decommission && m.UUID != "" {
			core.Assume(ctx, planner.WhatIf{Event: planner.WhatIfUnserve, Machines: []string{m.UUID}, MACs: []string{mac}})
		}
		c := &BootRecordChange{Tx: t, Machine: m, Index: i, Record: m.BootRecords[i]}
		was := c.Record.BootRecord
		if e == lifecycle.Enroll {
			err = c.Enroll()
		} else {
			_, err = c.Transition(e, lifecycle.Facts{})
		}
		if err != nil {
			return err
		}
		if e == lifecycle.Reactivate {
			if err := rejoinNode(c, was); err != nil {
				return err
			}
		}
		if err := c.Save(e, db.Detail{"state": c.Record.State, "address": c.Record.Address}); err != nil {
			return err
		}
		b, err = store.PublicBootRecord(t, c.Record)
		return err
	})
	return b, err
}

// rejoinNode restores the image and kernel arguments of a reactivated boot record, if its machine is still
// a node. Without that, the NIC would count as newly discovered, and would boot either nothing or the
// enrollment image. The second argument is the record as it was before the reactivation.
func rejoinNode(c *BootRecordChange, was api.BootRecord) error {
	m := c.Machine
	bootedMachine := was.AssignedImage != nil && was.ServerUUID == m.UUID
	if !bootedMachine || !m.HasLiveNode() || m.Registration.State != api.Approved {
		return nil
	}
	if _, err := c.Transition(lifecycle.JoinNIC, lifecycle.Facts{}); err != nil {
		return err
	}
	if c.Record.State != api.Enrolled {
		return nil // the lifecycle rules did not let the NIC join
	}
	c.Record.AssignedImage, c.Record.KernelArgs = was.AssignedImage, was.KernelArgs
	c.Record.ClearNote()
	return nil
}

// SetBootRecord applies an operator's changes to a boot record atomically. The mode, image and
// kernel arguments apply to every NIC from which its machine can boot.
func (op Operations) SetBootRecord(ctx context.Context, mac string, c api.BootChange) (api.BootRecord, error) {
	var b api.BootRecord
	mac, err := ParseMAC(mac)
	if err != nil {
		return b, err
	}
	if err := checkChange(c); err != nil {
		return b, err
	}
	// c.Seq is not a change, but the version that the record is expected to have. It is cleared so that
	// the audit entry does not record it.
	expected := c.Seq
	c.Seq = 0
	err = op.Write(ctx, "setting a boot record", op.Now(), op.by, func(t *store.Tx) error {
		m, i, err := LoadMachineByMAC(t, mac)
		if err != nil {
			return err
		}
		if err := api.CheckSeq("boot record "+mac, expected, m.BootRecords[i].Seq); err != nil {
			return err
		}
		if err := changeRecord(t, op.by, m, i, c); err != nil {
			return err
		}
		if b, err = store.PublicBootRecord(t, m.BootRecords[i]); err != nil {
			return err
		}
		bootsMachine := func(r *store.BootRecord) bool {
			return r.ServerUUID != "" && r.ServerUUID == m.UUID && r.State != api.BootDecommissioned
		}
		machineWide := api.BootChange{
			Mode: c.Mode, RescueFor: c.RescueFor, AssignedImage: c.AssignedImage, KernelArgs: c.KernelArgs,
		}
		for j, other := range m.BootRecords {
			if j == i || !bootsMachine(m.BootRecords[i]) || !bootsMachine(other) {
				continue
			}
			if err := changeRecord(t, op.by, m, j, machineWide); err != nil {
				return err
			}
		}
		return nil
	})
	return b, err
}

// changeRecord applies c to m.BootRecords[i], checks that the caller may make that change, and saves the record.
func changeRecord(t *store.Tx, by api.Caller, m *store.Machine, i int, c api.BootChange) error {
	rc := &BootRecordChange{Tx: t, Machine: m, Index: i, Record: m.BootRecords[i]}
	old := rc.Record.BootRecord
	if err := rc.Apply(c); err != nil {
		return err
	}
	if err := authorizeRecordChange(by, old, rc.Record.BootRecord, c); err != nil {
		return err
	}
	detail := db.Detail{"change": c, "assigned_pi": rc.Record.AssignedImage, "rescue_until": rc.Record.RescueUntil}
	if old.Address != "" && old.Address != rc.Record.Address {
		detail["old_address"] = old.Address
		if err := t.HoldReplacedAddress(old); err != nil {
			return err
		}
	}
	return rc.Save(lifecycle.SetRecord, detail)
}

// authorizeRecordChange requires further permissions if the change c, which turned old into next, affects
// what a NIC boots or which machine it boots as. Setting a field to the value that it already has needs
// no further permission, but asking for rescue mode always does.
func authorizeRecordChange(by api.Caller, old, next api.BootRecord, c api.BootChange) error {
	switch {
	case old.AssignedUUID != next.AssignedUUID:
		return by.Require(api.ActIdentityChange, "assign a UUID to NIC "+old.MAC)
	case !slices.Equal(old.KernelArgs, next.KernelArgs):
		return by.Require(api.ActBootContent, "change the kernel arguments of NIC "+old.MAC)
	case store.ImageRefOrZero(old.AssignedImage) != store.ImageRefOrZero(next.AssignedImage):
		return by.Require(api.ActBootContent, "change the image of NIC "+old.MAC)
	case c.Mode != nil && *c.Mode == api.RescueMode:
		return by.Require(api.ActBootContent, "boot NIC "+old.MAC+" into rescue mode, which has a root shell")
	case old.Network != next.Network:
		return by.Require(api.ActPolicyChange, "move NIC "+old.MAC+" to another network, whose booters then decide what it boots")
	}
	return nil
}

// ExpireRescue ends a boot record's rescue mode if it is overdue.
func ExpireRescue(t *store.Tx, mac string) (bool, error) {
	return expireRecord(t, mac, lifecycle.ExpireRescue, func(r *store.BootRecord) bool {
		return r.RescueUntil != nil && !t.Now.Before(*r.RescueUntil)
	})
}

// ExpireProbe gives up on a NIC that was booted only to learn its machine's service tag (serial number),
// if it has not reported the tag within lifecycle.ProbeDeadline. It reports whether the record changed.
func ExpireProbe(t *store.Tx, mac string) (bool, error) {
	return expireRecord(t, mac, lifecycle.ExpireProbe, func(r *store.BootRecord) bool {
		return store.Elapsed(t.Now, r.ProbeSince, lifecycle.ProbeDeadline)
	})
}

// expireRecord ends a temporary state of the boot record with the given MAC address, and reports whether
// the record changed. e is lifecycle.ExpireRescue to end rescue mode, or lifecycle.ExpireProbe to stop
// waiting for the machine's service tag (serial number). The callback isOverdue reports whether the
// deadline of that state has passed, which is the precondition for ending it.
func expireRecord(t *store.Tx, mac string, e api.Event, isOverdue func(*store.BootRecord) bool) (bool, error) {
	m, i, err := LoadMachineByMAC(t, mac)
	if err != nil {
		return false, err
	}
	c := &BootRecordChange{Tx: t, Machine: m, Index: i, Record: m.BootRecords[i]}
	if _, err := c.Transition(e, lifecycle.Facts{Overdue: isOverdue(c.Record)}); err != nil {
		return false, err
	}
	if e == lifecycle.ExpireProbe {
		// The machine was booted only to compare its service tag with the allowlist. Tell the operator why
		// it was not admitted.
		c.Record.SetNote(api.NoteAllowlist, "it never reported its service tag, which the allowlist requires")
	}
	return c.Changed, c.Save(e, db.Detail{"state": c.Record.State})
}

// checkChange runs the validations of a change to a boot record that need no database.
func checkChange(c api.BootChange) error {
	if c.Mode != nil {
		if err := api.OneOf("mode", *c.Mode, api.BootModes); err != nil {
			return err
		}
	}
	if c.RescueFor != nil {
		maxSeconds := int(api.MaxRescueDuration / time.Second)
		if c.Mode == nil || *c.Mode != api.RescueMode {
			return api.Invalid("rescue_seconds", "requires mode rescue")
		}
		if *c.RescueFor < 60 || *c.RescueFor > maxSeconds {
			return api.Invalid("rescue_seconds", "rescue mode must last from 60 to %d seconds", maxSeconds)
		}
	}
	if c.AssignedUUID != nil && *c.AssignedUUID != "" {
		u, err := api.ParseUUID(*c.AssignedUUID)
		if err != nil {
			return api.Invalid("own_uuid", "%v", err)
		}
		if row, ok := inventory.BuiltinShared().UUID(u); ok {
			return api.Invalid("own_uuid", "%s is a default that many boards share (%s)", u, row.Vendor)
		}
	}
	if n := c.Networking; n != nil {
		if err := checkNetworking(n); err != nil {
			return err
		}
	}
	if c.KernelArgs != nil {
		if len(*c.KernelArgs) > api.MaxKernelArgs {
			return api.Invalid("kernel_args", "at most %d arguments are allowed", api.MaxKernelArgs)
		}
		for i, a := range *c.KernelArgs {
			if err := boot.CheckArg(a); err != nil {
				return api.Invalid(fmt.Sprintf("kernel_args[%d]", i), "%v", err)
			}
		}
	}
	return nil
}

func checkNetworking(n *api.Networking) error {
	if looksLikeIPv6(n.Address) {
		return unsupportedIPv6("networking.address", n.Address)
	}
	// An empty address keeps the current one.
	if _, err := netip.ParsePrefix(n.Address); err != nil && n.Address != "" {
		return api.Invalid("networking.address", "%q is not an IPv4 address with its prefix length, like 10.77.0.101/24", n.Address)
	}
	if n.Gateway != "" {
		if _, err := ParseIPv4("networking.gateway", n.Gateway); err != nil {
			return err
		}
	}
	for i, r := range n.Resolvers {
		if _, err := ParseIPv4(fmt.Sprintf("networking.resolvers[%d]", i), r); err != nil {
			return err
		}
	}
	if n.Hostname != "" && !api.ValidHostname(n.Hostname) {
		return api.Invalid("networking.hostname", "%.64q is not an RFC 1123 label", n.Hostname)
	}
	return nil
}

var (
	recordsAfterQuery = db.Define("boot-records/feed", `SELECT `+store.BootRecordColumns+` FROM boot_records WHERE seq > $1 ORDER BY seq`)

	recordList = db.DefineList(&db.List{
		Name:   "boot-records/list",
		Key:    []db.Key{db.TextKey("mac")},
		Within: "server_uuid IN (SELECT server_uuid FROM nodes WHERE state <> 'decommissioned' AND node_id IN " + db.LimitedNodes + ")",
		Select: `SELECT ` + store.BootRecordColumns + ` FROM boot_records`,
	})
	touchRecordQuery = db.Define("boot-records/seen", `
UPDATE boot_records SET last_seen = $2, arch = $3, seen_uuid = $4 WHERE mac = $1`)
)

// ParseMAC validates a MAC address and returns its canonical form.
func ParseMAC(mac string) (string, error) {
	c, err := api.ParseMAC(mac)
	if err != nil {
		return "", api.Invalid("mac", "%v", err)
	}
	return c, nil
}

// LoadMachineByMAC loads the machine that a boot record belongs to, because the rules for a record's
// events depend on its machine. It also returns the record's index in the machine's BootRecords. For a
// record without a machine, it returns a placeholder machine with an empty UUID.
func LoadMachineByMAC(t *store.Tx, mac string) (*store.Machine, int, error) {
	r, err := store.FindBootRecord(t, mac)
	if err != nil {
		return nil, 0, err
	}
	if r.ServerUUID == "" {
		return &store.Machine{Registration: &store.Registration{}, BootRecords: []*store.BootRecord{r}}, 0, nil
	}
	m, err := t.LoadMachine(r.ServerUUID, mac)
	if err != nil {
		return nil, 0, err
	}
	return m, m.BootRecordIndex(mac), nil
}
