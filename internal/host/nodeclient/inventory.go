package nodeclient

import (
	"crypto/sha256"
	"encoding/json"
	"errors"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/condition"
	"muster.internal/internal/host/agent"
)

// InventoryInterval is how often a node checks whether its inventory has changed.
const InventoryInterval = 10 * time.Minute

// An InventorySource describes the machine.
type InventorySource interface {
	// Inventory is called before each poll, so it must be cheap unless something is due.
	Inventory() (Inventory, error)
	// Request makes something due. It does not wait.
	Request(Need)
}

// An Inventory holds the parts of a machine's description that are new since the last one. Each may be nil,
// and each may repeat an earlier part, which is then not sent again. The client keeps them.
type Inventory struct {
	Refresh  *api.RefreshRequest
	Profile  *api.Profile
	Hardware *api.Hardware
	// HasNewVerdicts means that a disk's health has been checked, so that Hardware is news even if unchanged.
	HasNewVerdicts bool
	// Software may lack its list of packages if that has not changed.
	Software *api.Software
	// Done is called once the client has tried to send the inventory.
	Done func()
}

// A Need is something that the client wants of an InventorySource.
type Need int

const (
	// NeedInventory asks for a new Refresh, Profile and Hardware.
	NeedInventory Need = iota
	// NeedChecks is like NeedInventory, and also asks to check the disks and refresh the package lists.
	NeedChecks
	// NeedPackageList asks for a new Software, with its list of packages.
	NeedPackageList
)

// Describe implements agent.ControlPlane.
func (c *Client) Describe() error {
	inventory, err := c.config.Machine.Inventory()
	if inventory.Done != nil {
		defer inventory.Done()
	}
	if err != nil {
		return err
	}
	d := &c.documents
	if inventory.Refresh != nil {
		d.refresh = inventory.Refresh
	}
	if inventory.Profile != nil {
		d.profile = inventory.Profile
	}
	if inventory.Hardware != nil {
		d.hardware.latest = inventory.Hardware
	}
	if inventory.Software != nil {
		d.software = inventory.Software
		if c.config.Logs != nil {
			d.software = new(c.config.Logs.Secrets.Software(*d.software))
		}
	}
	d.hardware.hasNewVerdicts = d.hardware.hasNewVerdicts || inventory.HasNewVerdicts

	// A part that the control plane rejects must not keep it from getting the others.
	var rejections error
	for _, send := range []func() error{c.sendRefresh, c.sendProfile, c.sendHardware, c.sendSoftware} {
		err := send()
		if err != nil && !agent.IsRejection(err) {
			return err
		}
		rejections = errors.Join(rejections, err)
	}
	return rejections
}

func (c *Client) sendRefresh() error {
	r := c.documents.refresh
	if r == nil {
		return nil
	}
	return c.offer(*r, func() error {
		_, err := c.certClient.Refresh(c.ctx, *r)
		return err
	})
}

func (c *Client) sendProfile() error {
	p := c.documents.profile
	if p == nil {
		return nil
	}
	return c.offer(*p, func() error { return c.certClient.LinkProfile(c.ctx, *p) })
}

// hardwareState holds the latest hardware report, and what was last sent. Its times are since boot.
type hardwareState struct {
	latest         *api.Hardware
	hasNewVerdicts bool
	startedAt      time.Duration // when the agent started
	sent           [sha256.Size]byte
	sentAt         time.Duration
}

// sendHardware sends the hardware report if it has changed. It also repeats unchanged results of health
// checks periodically, because the control plane would otherwise consider them out of date.
func (c *Client) sendHardware() error {
	state := &c.documents.hardware
	if state.latest == nil {
		return nil
	}
	h, up := *state.latest, c.config.Clock.Moment().Up
	kind, digest := api.DocumentDigest(h)
	details, canExpire := digestHardware(h)
	var isDue bool
	if record := c.uploads.byKind[kind]; record != nil && record.wasSent {
		isExpiring := canExpire && up-state.sentAt >= api.DiskVerdictInterval
		hasChanged := state.hasNewVerdicts || details != state.sent
		isDue = hasChanged || isExpiring || record.digest == ""
	} else {
		// After a start, the readings that the digest leaves out follow with the first periodic inventory.
		isDue = !c.uploads.skips(kind, digest) || up-state.startedAt >= InventoryInterval
	}
	if !isDue {
		return nil
	}
	if err := c.upload(kind, digest, func() error { return c.certClient.LinkHardware(c.ctx, h) }); err != nil {
		return err
	}
	state.sent, state.sentAt, state.hasNewVerdicts = details, up, false
	return nil
}

// digestHardware returns a digest of h that ignores the ages of the disks' health checks, and counts of memory
// errors that change no condition. canExpire reports whether h has results that expire in the control plane.
func digestHardware(h api.Hardware) (digest [sha256.Size]byte, canExpire bool) {
	h.DiskVerdicts = slices.Clone(h.DiskVerdicts)
	for i, v := range h.DiskVerdicts {
		h.DiskVerdicts[i].AgeSeconds = 0
		canExpire = canExpire || (v.Condition != api.DiskUnknown && v.Condition != api.DiskPending)
	}
	var memory api.MemoryErrors
	if h.MemoryErrors != nil {
		memory = *h.MemoryErrors
	}
	h.MemoryErrors = nil
	text, _ := json.Marshal([]any{h, memory.Controllers, condition.OfMemory(memory).Occurrences()}) // plain values always marshal
	return sha256.Sum256(text), canExpire || memory.Controllers > 0
}

// sendSoftware sends the summary of the node's software. It sends the full list of packages only if the
// control plane asks for it, which happens unless some node has sent the same list.
func (c *Client) sendSoftware() error {
	s := c.documents.software
	if s == nil || s.ListDigest == "" {
		return nil
	}
	var receipt api.SoftwareReceipt
	err := c.offer(s.SoftwareSummary, func() (err error) {
		receipt, err = c.certClient.LinkSoftware(c.ctx, api.Software{SoftwareSummary: s.SoftwareSummary})
		if err == nil && receipt.WantsList && len(s.Packages) > 0 {
			receipt, err = c.certClient.LinkSoftware(c.ctx, *s)
		}
		return err
	})
	switch {
	case isUnacceptable(err):
		c.documents.software = nil
	case err != nil:
	case receipt.WantsList: // the list was already dropped from memory, so have it collected again
		c.documents.software = nil
		c.uploads.forget(api.SoftwareDocument)
		c.config.Machine.Request(NeedPackageList)
	case len(s.Packages) > 0 && !c.uploads.of(api.SoftwareDocument).isDoubtful:
		c.documents.software = &api.Software{SoftwareSummary: s.SoftwareSummary} // a list of packages is large
	}
	return err
}
