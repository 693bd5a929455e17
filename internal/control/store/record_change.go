package store

import (
	"fmt"
	"net/netip"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

func checkChange(c api.BootChange) error {
	if c.Mode != nil {
		if err := api.OneOf("mode", *c.Mode, api.BootModes); err != nil {
			return err
		}
	}
	if c.RescueFor != nil {
		most := int(lifecycle.MaxRescue / time.Second)
		if c.Mode == nil || *c.Mode != api.RescueMode {
			return api.Invalid("rescue_seconds", "requires mode rescue")
		}
		if *c.RescueFor < 60 || *c.RescueFor > most {
			return api.Invalid("rescue_seconds", "a rescue must last from 60 to %d seconds", most)
		}
	}
	if c.AssignedUUID != nil && *c.AssignedUUID != "" {
		u, err := api.ParseUUID(*c.AssignedUUID)
		if err != nil {
			return api.Invalid("own_uuid", "%v", err)
		}
		if row, is := inventory.BuiltinShared().UUID(u); is {
			return api.Invalid("own_uuid", "%s is a default that many boards share (%s)", u, row.Vendor)
		}
	}
	if n := c.Networking; n != nil {
		if err := checkNetworking(n); err != nil {
			return err
		}
	}
	if c.KernelArgs != nil {
		if len(*c.KernelArgs) > 64 {
			return api.Invalid("kernel_args", "at most 64 arguments are allowed")
		}
		for i, a := range *c.KernelArgs {
			if err := boot.CheckArg(a); err != nil {
				return api.Invalid(fmt.Sprintf("kernel_args[%d]", i), "%v", err)
			}
		}
	}
	return nil
}

// recordChange accumulates changes to one boot record.
type recordChange struct {
	t       *tx
	m       *machine
	i       int
	r       *record
	touched bool
}

func (c *recordChange) raise(e api.Event, f lifecycle.Facts) (lifecycle.Boot, error) {
	old := c.m.look()
	next, err := lifecycle.Apply(old, e, c.i, f)
	if err != nil {
		return lifecycle.Boot{}, refusal(err, "boot record "+c.r.MAC)
	}
	b := next.Boots[c.i]
	if b != old.Boots[c.i] {
		c.touched = true
		c.r.settle(b, c.m.uuid, nil)
	}
	return b, nil
}

func (c *recordChange) put(e api.Event, d detail) error {
	if !c.touched {
		return nil // nothing changed
	}
	if c.t.by != api.SystemCaller {
		c.r.touched = true
	}
	seq, err := c.t.record(string(e), recordSubject(c.r.MAC), d)
	if err != nil {
		return err
	}
	return c.t.putRecord(c.r, seq)
}

// enroll moves the record to enrolling, so that it boots the enrollment image. It
// reserves an address if the record has none.
func (c *recordChange) enroll() error {
	policy, err := findPolicy(c.t)
	if err != nil {
		return err
	}
	a := &admission{t: c.t, policy: policy}
	var net *api.AdminNetwork
	if len(policy.Networks) == 1 {
		net = &policy.Networks[0]
	}
	for i := range policy.Networks {
		if policy.Networks[i].Name == c.r.Network {
			net = &policy.Networks[i]
		}
	}
	f := lifecycle.Facts{NetworkKnown: net != nil}
	var free netip.Addr
	had := c.r.Address
	if net != nil && had == "" {
		if free, err = a.lowestFree(net); err != nil {
			return err
		}
		f.AddressFree = free.IsValid()
	}
	next, err := c.raise(lifecycle.Enroll, f)
	if err != nil {
		return err
	}
	if next.Address == lifecycle.AddressReserved && had == "" {
		c.r.reserve(net, free)
	}
	if c.touched {
		c.r.Note = ""
	}
	return nil
}

func (c *recordChange) set(b api.BootChange) error {
	if b.Mode != nil {
		if err := c.setMode(*b.Mode, b.RescueFor); err != nil {
			return err
		}
	}
	if b.AssignedImage != nil {
		if err := c.pin(*b.AssignedImage); err != nil {
			return err
		}
	}
	if b.KernelArgs == nil && b.Networking == nil && b.AssignedUUID == nil {
		return nil
	}
	if _, err := c.raise(lifecycle.SetRecord, lifecycle.Facts{}); err != nil {
		return err
	}
	c.touched = true
	if b.KernelArgs != nil {
		c.r.KernelArgs = *b.KernelArgs
	}
	if b.AssignedUUID != nil {
		c.r.AssignedUUID, _ = api.ParseUUID(*b.AssignedUUID) // already validated; "" clears it
		if c.r.AssignedUUID != "" {
			c.r.AwaitsUUID, c.r.Note = false, ""
		}
	}
	if b.Networking != nil {
		return c.setNetworking(*b.Networking)
	}
	return nil
}

func (c *recordChange) setMode(mode api.BootMode, seconds *int) error {
	if mode == api.NormalMode {
		_, err := c.raise(lifecycle.RescueOff, lifecycle.Facts{})
		return err
	}
	if _, err := c.raise(lifecycle.RescueOn, lifecycle.Facts{}); err != nil {
		return err
	}
	last := lifecycle.RescueDefault
	if seconds != nil {
		last = time.Duration(*seconds) * time.Second
	}
	until := c.t.now.Add(last)
	c.r.RescueUntil, c.touched = &until, true
	return nil
}

func (c *recordChange) pin(name string) error {
	if name == "" {
		_, err := c.raise(lifecycle.Unpin, lifecycle.Facts{})
		return err
	}
	pi, err := resolve(c.t, "assigned_pi", &api.ImageRef{Name: name})
	if err != nil {
		return err
	}
	if _, err := c.raise(lifecycle.Pin, lifecycle.Facts{}); err != nil {
		return err
	}
	c.r.AssignedImage, c.touched = pi, true
	return nil
}

func (c *recordChange) setNetworking(n api.Networking) error {
	if c.r.Address == "" {
		p := api.Problemf(api.CodeConflict, "cannot set networking: boot record %s has no address yet; reserve one first with muster boot enroll %s", c.r.MAC, c.r.MAC)
		p.State = string(c.r.State)
		return p
	}
	if n.Address == "" {
		n.Address = c.r.Networking.Address
	}
	p := netip.MustParsePrefix(n.Address) // already validated
	if at := p.Addr().String(); at != c.r.Address {
		if err := c.choose(p); err != nil {
			return err
		}
		c.r.Address = at
	}
	c.r.Networking = &n
	return nil
}

// choose validates an address that an operator chose to replace the reserved one. It
// must be an unused host address in the record's network. The unique index on addresses
// is the final safeguard.
func (c *recordChange) choose(want netip.Prefix) error {
	policy, err := findPolicy(c.t)
	if err != nil {
		return err
	}
	i := slices.IndexFunc(policy.Networks, func(n api.AdminNetwork) bool { return n.Name == c.r.Network })
	if i < 0 {
		return api.Invalid("networking.address", "the record's network %q is no longer in the boot policy", c.r.Network)
	}
	n := policy.Networks[i]
	on, at := netip.MustParsePrefix(n.Prefix), want.Addr()
	hosts, err := booterAddresses(c.t)
	if err != nil {
		return err
	}
	switch {
	case !on.Contains(at) || want.Bits() != on.Bits() || at == on.Addr() || at == broadcast(on):
		return api.Invalid("networking.address", "%s is not a host address in %s, the record's network %s", want, on, n.Name)
	case slices.Contains(slices.Concat([]string{n.Gateway}, n.Resolvers, n.Giaddrs, hosts), at.String()):
		return api.Invalid("networking.address", "%s is used by a gateway, name server, relay or booter", at)
	}
	var holder string
	taken, err := c.t.get(addressHolder, []any{at.String()}, &holder)
	if err == nil && taken && holder != c.r.MAC {
		err = api.Problemf(api.CodeConflict, "%s is reserved for NIC %s", at, holder)
	}
	return err
}

var addressHolder = define("boot-records/holder", `SELECT mac FROM boot_records WHERE address = $1 AND address <> ''`)

func checkNetworking(n *api.Networking) error {
	if isIPv6(n.Address) {
		return noIPv6("networking.address", n.Address)
	}
	// An empty address keeps the current one.
	if _, err := netip.ParsePrefix(n.Address); err != nil && n.Address != "" {
		return api.Invalid("networking.address", "%q is not an IPv4 address with its prefix length, like 10.77.0.101/24", n.Address)
	}
	if n.Gateway != "" {
		if _, err := ipv4("networking.gateway", n.Gateway); err != nil {
			return err
		}
	}
	for i, r := range n.Resolvers {
		if _, err := ipv4(fmt.Sprintf("networking.resolvers[%d]", i), r); err != nil {
			return err
		}
	}
	if n.Hostname != "" && !api.ValidHostname(n.Hostname) {
		return api.Invalid("networking.hostname", "%.64q is not an RFC 1123 label", n.Hostname)
	}
	return nil
}
