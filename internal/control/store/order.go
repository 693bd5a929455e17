package store

import (
	"cmp"
	"encoding/json"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

// IsOrderCondition selects a node's order, of which it has at most one. An order is a row of node_commands, so
// like any command it is withheld after a restore of the database, and canceled by an expunge.
const IsOrderCondition = `kind IN ('patch', 'patch_drained', 'reboot_drained')`

// IsAbandonedCondition selects the orders that have Order.Abandoned set.
const IsAbandonedCondition = `instruction LIKE '%"abandoned":true%'`

// OrderColumns are the columns that ScanOrder reads.
const OrderColumns = `node_id, kind, policy, delivered_at, boot_id, instruction, result`

var (
	orderQuery    = db.Define("orders/get", `SELECT `+OrderColumns+` FROM node_commands WHERE node_id = $1 AND `+IsOrderCondition+` ORDER BY kind`)
	putOrderQuery = db.Define("orders/put", `
UPDATE node_commands SET delivered_at = $3, boot_id = $4, instruction = $5, result = $6 WHERE node_id = $1 AND kind = $2`)
)

// ActionBeginOrder is the audit action for an agent's permission to install updates or to reboot.
const ActionBeginOrder = "begin_order"

// An Order is a node's stored order. Its JSON is the column instruction.
type Order struct {
	api.Order
	WaitsFor string `json:"waits_for,omitempty"`
	// An order that has begun stays stored until the node has ended it. Abandoned means that its rollout no
	// longer follows it, so its end also ends the drain; a failed installation instead stays stored until the
	// drain ends. Withdrawn means that an operator has ended the drain, so it is never listed again.
	Abandoned bool `json:"abandoned,omitempty"`
	Withdrawn bool `json:"withdrawn,omitempty"`

	NodeID  string           `json:"-"`
	Policy  api.NodePolicy   `json:"-"` // the node's policy from before its drain
	BegunAt *time.Time       `json:"-"` // when the agent got its permission, or nil
	BootID  string           `json:"-"` // the boot in which it got that
	Result  *api.OrderResult `json:"-"` // it stays until the planner has acted on it
}

// IsUnstoppable reports whether the order has begun and not ended. o may be nil.
func (o *Order) IsUnstoppable() bool { return o != nil && o.BegunAt != nil && o.Result == nil }

// HasFailedToInstall reports whether the order may have left its node half configured. o may be nil.
func (o *Order) HasFailedToInstall() bool {
	hasInstalled := o != nil && o.Stage == api.OrderInstall && o.BegunAt != nil
	return hasInstalled && o.Result != nil && o.Result.Error != ""
}

// ScanOrder reads a row that has the OrderColumns.
func ScanOrder(scan db.Scan) (*Order, error) {
	o := new(Order)
	var kind api.CommandKind
	var instruction, result string
	if err := scan(&o.NodeID, &kind, &o.Policy, &o.BegunAt, &o.BootID, &instruction, &result); err != nil {
		return nil, err
	}
	if err := json.Unmarshal([]byte(cmp.Or(result, "null")), &o.Result); err != nil {
		return nil, err
	}
	if instruction == "" { // muster 0.1.0 stored a reboot as a bare command
		o.ID, o.Stage = string(kind), api.OrderReboot
		return o, nil
	}
	return o, json.Unmarshal([]byte(instruction), o)
}

// FindOrder returns a node's order, or nil.
func FindOrder(from db.Querier, nodeID string) (*Order, error) {
	o, _, err := db.CollectOne(from, orderQuery, []any{nodeID}, ScanOrder)
	return o, err
}

// GiveOrder stores an order for a node that has none. policy is the node's policy from before its drain.
func (t *Tx) GiveOrder(nodeID string, o api.Order, policy api.NodePolicy) error {
	if err := t.queueCommand(nodeID, o.Stage.Command(), policy, db.Detail{"stage": o.Stage}); err != nil {
		return err
	}
	return t.PutOrder(&Order{Order: o, NodeID: nodeID})
}

// PutOrder saves the changes to a stored order.
func (t *Tx) PutOrder(o *Order) error {
	instruction, err := json.Marshal(o)
	if err != nil {
		return err
	}
	var result []byte
	if o.Result != nil {
		if result, err = json.Marshal(o.Result); err != nil {
			return err
		}
	}
	return t.UpdateOne(putOrderQuery, o.NodeID, string(o.Stage.Command()), o.BegunAt, o.BootID, string(instruction), string(result))
}

// BeginOrder records that the agent has the permission for an order, in the given boot.
func (t *Tx) BeginOrder(o *Order, bootID string) error {
	o.BegunAt, o.BootID, o.WaitsFor = new(t.Now), bootID, ""
	if err := t.PutOrder(o); err != nil {
		return err
	}
	return t.BeginCommand(o.NodeID, o.Stage.Command())
}

// DeleteOrder deletes an order of the node n. If the order has no result, that is audited as a cancellation,
// which wakes the node's poll.
func (t *Tx) DeleteOrder(n *api.Node, o *Order) error {
	if o.Result == nil {
		return t.CancelCommand(n, api.NodeCommand{Kind: o.Stage.Command(), DeliveredAt: o.BegunAt})
	}
	_, err := t.Exec(DeleteCommandQuery, n.ID, string(o.Stage.Command()))
	return err
}

// withdrawOrder withdraws the order for which the node n was drained, because that drain has ended.
// Otherwise a later drain would carry it out.
func (t *Tx) withdrawOrder(n *api.Node) error {
	o, err := FindOrder(t, n.ID)
	if err != nil {
		return err
	}
	if o == nil || !o.Stage.Disrupts() {
		return nil
	}
	if o.BegunAt == nil || o.Abandoned && o.Result != nil {
		return t.DeleteOrder(n, o)
	}
	o.Withdrawn = true
	return t.PutOrder(o)
}
