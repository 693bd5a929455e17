package planning

import (
	"encoding/json"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/webhooks"
	"muster.internal/internal/domain/audit"
)

// triggerHooks triggers the on_expunge hooks of the module of p, a placement that was lost with its node
// or disk. A hook that names an event is written to the audit log at once. A hook that names a webhook
// is queued for delivery.
func (f *placementSync) triggerHooks(node string, p *api.BlueprintPlacement) error {
	m := moduleOf(f.next, p)
	if m == nil {
		m = moduleOf(f.prev, p)
	}
	if m == nil {
		return nil
	}
	detail := db.Detail{
		"placement_id": p.ID, "name": p.Name, "module": p.Module, "version": p.Version,
		"node_id": node, "blueprint_id": f.next.ID,
	}
	if p.Disk != "" {
		detail["disk_id"] = p.Disk
	}
	for i, h := range m.OnExpunge {
		if h.Event != "" {
			if _, err := f.Audit(audit.ModuleEventPrefix+h.Event, "placement/"+p.ID, detail); err != nil {
				return err
			}
			continue
		}
		// The placement's ID and the hook's number are not enough to make the call's ID unique: restoring an
		// older blueprint can bring a lost placement back, and it can then be lost again. So the ID also
		// includes the sequence number of the audit entry that set the new target blueprint.
		id := fmt.Sprintf("%s.%d.%d", p.ID, f.seq, i+1)
		body, err := json.Marshal(struct {
			ID    string    `json:"id"`
			Event string    `json:"event"`
			At    time.Time `json:"at"`
			Lost  db.Detail `json:"lost"`
		}{id, string(api.PlacementLost) + "_placement", f.Now, detail})
		if err != nil {
			return err
		}
		call := webhooks.HookCall{ID: id, Module: p.Module, URL: h.Webhook, PlacementID: p.ID, NodeID: node, Body: body}
		if err := webhooks.QueueHookCall(f.Tx, call); err != nil {
			return err
		}
	}
	return nil
}

// moduleOf returns the module version in b that placement p runs, or nil.
func moduleOf(b *api.Blueprint, p *api.BlueprintPlacement) *module.Module {
	for i := range b.Modules {
		if m := &b.Modules[i]; m.Name == p.Module && m.Version == p.Version {
			return m
		}
	}
	return nil
}
