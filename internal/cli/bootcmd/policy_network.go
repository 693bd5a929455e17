package bootcmd

import (
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"net/netip"
	"reflect"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
)

// DefaultNetwork returns a network with a default name and DHCP range for an IPv4 prefix of at most
// 30 bits. The range is .100 to .199 of a /24, and the same fraction of a prefix of any other size.
// It lies in the middle because sites tend to assign static addresses from either end of a network.
func DefaultNetwork(prefix netip.Prefix) api.AdminNetwork {
	base := prefix.Masked().Addr()
	size := uint64(1) << (32 - prefix.Bits())
	addressAt := func(offset uint64) string {
		number := binary.BigEndian.Uint32(base.AsSlice()) + uint32(offset)
		return netip.AddrFrom4([4]byte(binary.BigEndian.AppendUint32(nil, number))).String()
	}
	return api.AdminNetwork{
		Name:   "net-" + strings.ReplaceAll(base.String(), ".", "-"),
		Prefix: prefix.Masked().String(),
		Start:  addressAt(size * 100 / 256),
		End:    addressAt(size*200/256 - 1),
	}
}

// parseNewNetwork parses the settings in a --network flag, of which only prefix= is required. A
// missing name or range is taken from DefaultNetwork.
func parseNewNetwork(s string) (api.AdminNetwork, error) {
	n, err := parseNetwork(s)
	if err != nil {
		return n, err
	}
	prefix, _ := netip.ParsePrefix(n.Prefix) // Malformed text gives the zero Prefix, which is not IPv4.
	isIPv4Network := prefix.Addr().Is4() && prefix == prefix.Masked()
	if !isIPv4Network || prefix.Bits() < 8 || prefix.Bits() > 30 {
		return n, cmdutil.Usagef("--network needs prefix= with an IPv4 network from /8 to /30, such as 10.78.0.0/24")
	}
	defaults := DefaultNetwork(prefix)
	n.Name = cmp.Or(n.Name, defaults.Name)
	if n.Start == "" && n.End == "" {
		n.Start, n.End = defaults.Start, defaults.End
	}
	return n, nil
}

// withNetworks parses the values of a --network flag, and passes the names of their networks to the
// function use. A value is either a comma-separated list of names, or the key=value settings of a new
// network. New networks are added to the boot policy first.
func withNetworks(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, values []string, use func(names []string) error) error {
	var names []string
	var added []api.AdminNetwork
	for _, v := range values {
		if !strings.Contains(v, "=") {
			names = append(names, strings.Split(v, ",")...)
			continue
		}
		n, err := parseNewNetwork(v)
		if err != nil {
			return err
		}
		names, added = append(names, n.Name), append(added, n)
	}
	if len(added) > 0 {
		// Only an admin may give networks to a booter, but other roles may change the policy. Check the
		// role first, so that the command does not change the policy and then fail.
		me, err := f.CurrentOperator(ctx)
		if err != nil {
			return err
		}
		if me.Role != api.Admin {
			return api.Problemf(api.CodeForbidden, "only an admin may give a booter networks, and %s has the role %s", me.Name, me.Role)
		}
	}
	for _, n := range added {
		if err := addNetwork(ctx, a, f, n); err != nil {
			return err
		}
	}
	return use(names)
}

// addNetwork adds n to the boot policy, unless the policy already has an identical network. It
// returns an error if the policy has the same prefix with other settings.
func addNetwork(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, n api.AdminNetwork) error {
	var isNew bool
	_, err := EditPolicy(ctx, f, func(p *api.BootPolicy) (bool, error) {
		i := slices.IndexFunc(p.Networks, func(other api.AdminNetwork) bool { return other.Prefix == n.Prefix })
		isNew = i < 0
		if isNew {
			p.Networks = append(p.Networks, n)
		} else if !reflect.DeepEqual(p.Networks[i], n) {
			return false, cmdutil.WithHint(api.Problemf(api.CodeConflict, "the boot policy has %s already, with other settings", n.Prefix),
				"give only its name after --network, or change the network with muster boot policy set --network")
		}
		return isNew, nil
	})
	if err != nil {
		return err
	}
	if !isNew {
		return nil
	}
	fmt.Fprintf(a.Stderr, "added network %s to the boot policy; its machines get %s to %s\n", n.Name, n.Start, n.End)
	if n.Gateway == "" || len(n.Resolvers) == 0 {
		a.Warn(a.Stderr, "without gateway= and resolver=, its nodes may not reach the control plane or a package mirror")
	}
	return nil
}
