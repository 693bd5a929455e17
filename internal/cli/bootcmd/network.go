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

// DefaultNetwork returns a network with a name and a range for an IPv4 prefix of at most 30 bits. The range
// is .100 to .199 of a /24, and the same part of any other, because sites number their own hosts from either end.
func DefaultNetwork(prefix netip.Prefix) api.AdminNetwork {
	base, size := prefix.Masked().Addr(), uint64(1)<<(32-prefix.Bits())
	nth := func(offset uint64) string {
		number := binary.BigEndian.Uint32(base.AsSlice()) + uint32(offset)
		return netip.AddrFrom4([4]byte(binary.BigEndian.AppendUint32(nil, number))).String()
	}
	return api.AdminNetwork{
		Name: "net-" + strings.ReplaceAll(base.String(), ".", "-"), Prefix: prefix.Masked().String(),
		Start: nth(size * 100 / 256), End: nth(size*200/256 - 1),
	}
}

// parseNewNetwork is parseNetwork with the defaults of DefaultNetwork.
func parseNewNetwork(s string) (api.AdminNetwork, error) {
	n, err := parseNetwork(s)
	if err != nil {
		return n, err
	}
	prefix, err := netip.ParsePrefix(n.Prefix)
	if err != nil || !prefix.Addr().Is4() || prefix.Bits() < 8 || prefix.Bits() > 30 || prefix != prefix.Masked() {
		return n, cmdutil.Usagef("--network needs prefix= with an IPv4 network from /8 to /30, such as 10.78.0.0/24")
	}
	d := DefaultNetwork(prefix)
	if n.Name = cmp.Or(n.Name, d.Name); n.Start == "" && n.End == "" {
		n.Start, n.End = d.Start, d.End
	}
	return n, nil
}

// withNetworks calls use with the names of the networks in the values of a --network flag. First it adds
// to the boot policy those that are given by their settings.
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
		// Changing the policy needs less permission than use does, and must not be all that happens.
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

// addNetwork adds n to the boot policy unless it is there. It changes no existing network.
func addNetwork(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, n api.AdminNetwork) error {
	var isNew bool
	_, err := EditPolicy(ctx, f, func(p *api.BootPolicy) (bool, error) {
		i := slices.IndexFunc(p.Networks, func(other api.AdminNetwork) bool { return other.Prefix == n.Prefix })
		if isNew = i < 0; isNew {
			p.Networks = append(p.Networks, n)
		} else if !reflect.DeepEqual(p.Networks[i], n) {
			return false, cmdutil.WithHint(api.Problemf(api.CodeConflict, "the boot policy has %s already, with other settings", n.Prefix),
				"give only its name after --network, or change the network with muster boot policy set --network")
		}
		return isNew, nil
	})
	if err != nil || !isNew {
		return err
	}
	fmt.Fprintf(a.Stderr, "added network %s to the boot policy; its machines get %s to %s\n", n.Name, n.Start, n.End)
	if n.Gateway == "" || len(n.Resolvers) == 0 {
		a.Warn(a.Stderr, "without gateway= and resolver=, its nodes may not reach the control plane or a package mirror")
	}
	return nil
}
