package find

import (
	"context"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
)

// NIC resolves ref to a MAC address. ref is a MAC address (which is not looked up), a reserved IP
// address, or the name of a machine that has exactly one admin NIC, meaning a NIC with a boot record.
func NIC(ctx context.Context, f api.Fleet, ref string) (string, error) {
	return ResolveNIC(ctx, f, ref, false)
}

// ResolveNIC implements NIC. It normally fails if ref names a machine with several NICs that have boot
// records. If anyBound is true, it instead returns the first NIC whose boot record has that machine's
// UUID and is not decommissioned.
func ResolveNIC(ctx context.Context, f api.Fleet, ref string, anyBound bool) (string, error) {
	if mac, err := api.ParseMAC(ref); err == nil {
		return mac, nil
	}
	recs, err := api.All(ctx, f.BootRecords, api.BootFilter{Address: ref})
	if err != nil {
		return "", err
	}
	for _, r := range recs {
		if r.AssignedAddress() == ref {
			return r.MAC, nil
		}
	}

	// ref names a machine. One that has not registered yet has only the NIC that it is booting from.
	v, err := Registrations.Machine(ctx, f, ref)
	if IsOtherKind(err) {
		return "", err
	}
	if err == nil && HasOnlyAskedToBoot(v) {
		return v.MAC, nil
	}
	m, err := Registration(ctx, f, ref)
	if api.IsCode(err, api.CodeNotFound) {
		return "", cmdutil.WithHint(
			api.Problemf(api.CodeNotFound, "%q is not a MAC address, a reserved IP address or a known machine", ref),
			"muster boot ls",
		)
	}
	if err != nil {
		return "", err
	}

	if recs, err = api.All(ctx, f.BootRecords, api.BootFilter{Machine: m.ServerUUID}); err != nil {
		return "", err
	}
	var macs []string
	for _, r := range recs {
		if anyBound && r.ServerUUID == m.ServerUUID && r.State != api.BootDecommissioned {
			return r.MAC, nil
		}
		if r.ServerUUID == m.ServerUUID || slices.Contains(m.MACs, r.MAC) {
			macs = append(macs, r.MAC)
		}
	}
	switch len(macs) {
	case 1:
		return macs[0], nil
	case 0:
		return "", api.Problemf(api.CodeNotFound, "machine %s has no boot record", m.ServerUUID)
	}
	return "", cmdutil.Usagef("machine %s has %d admin NICs: specify one of %s", m.ServerUUID, len(macs), strings.Join(macs, ", "))
}
