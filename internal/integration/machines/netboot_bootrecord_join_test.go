package machines_test

import (
	"slices"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
)

func TestNodeBootsFromItsOtherNIC(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		const second, foreign = "52:54:00:aa:00:02", "52:54:00:aa:00:03"
		ctx, b := t.Context(), MachineNo(1)
		SetUpSite(t, s)
		c := Must[api.Caller](t)(s.CallerOf(ctx, StartTime, SetUpNode(t, s, b, StartTime).APIKey, ""))
		Must[api.Registration](t)(s.At(StartTime, c).Refresh(ctx, api.RefreshRequest{Sysinfo: b.SysinfoWithNIC(second)}))
		mustSight(t, s, api.Sighting{MAC: b.MAC, UUID: b.UUID})
		first := Must[api.BootRecord](t)(s.At(StartTime, Ada).SetBootRecord(ctx, b.MAC, api.BootChange{KernelArgs: &[]string{"iommu=pt"}, Mode: new(api.RescueMode)}))
		policy := Must[api.BootPolicy](t)(s.Netboot.BootPolicy(ctx))
		policy.AutoEnroll = false
		policy.Networks = append(policy.Networks, api.AdminNetwork{Name: "other", Prefix: "10.78.0.0/24", Start: "10.78.0.100", End: "10.78.0.199"})
		Must[api.BootPolicy](t)(s.At(StartTime, Ada).SetBootPolicy(ctx, policy))

		for _, v := range []api.Sighting{{MAC: foreign, UUID: b.UUID}, {MAC: second}, {MAC: second, UUID: MachineNo(2).UUID}} {
			v.Giaddr = "10.77.0.1"
			if r := mustSight(t, s, v); r.State != api.Discovered || r.Address != "" {
				t.Errorf("%+v was taken for the node: %+v", v, r)
			}
		}
		if r := mustSight(t, s, api.Sighting{MAC: second, UUID: b.UUID, Giaddr: "10.78.0.1"}); r.Address != "" || r.Conflict.Network != "other" {
			t.Errorf("a request from another network left %+v", r)
		}
		r := mustSight(t, s, api.Sighting{MAC: second, UUID: b.UUID, Giaddr: "10.77.0.1"})
		if r.State != api.Enrolled || r.ServerUUID != b.UUID || r.Address == "" || r.Address == first.Address || r.Mode != api.RescueMode ||
			*r.AssignedImage != *first.AssignedImage || !slices.Equal(r.KernelArgs, first.KernelArgs) {
			t.Errorf("the second NIC has %+v, the first %+v", r, first)
		}
		for _, mode := range []api.BootMode{api.NormalMode, api.RescueMode} {
			Must[api.BootRecord](t)(s.At(StartTime, Ada).SetBootRecord(ctx, second, api.BootChange{Mode: &mode, KernelArgs: &[]string{"quiet"}, Networking: &api.Networking{Hostname: "second"}}))
			if r := Must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, b.MAC)); r.Mode != mode || !slices.Equal(r.KernelArgs, []string{"quiet"}) || r.Networking.Hostname == "second" {
				t.Errorf("after the second NIC got the mode %s, the first has %+v", mode, r)
			}
			if r := Must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, foreign)); r.Mode != api.NormalMode {
				t.Errorf("another machine's NIC has the mode %s", r.Mode)
			}
		}
		CheckStore(t, s)
	})
}
