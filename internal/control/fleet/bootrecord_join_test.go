package fleet

import (
	"slices"
	"testing"

	"muster.internal/api"
)

func TestNodeBootsFromItsOtherNIC(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		const second, foreign = "52:54:00:aa:00:02", "52:54:00:aa:00:03"
		ctx, b := t.Context(), machineNo(1)
		setUpSite(t, s)
		c := must[api.Caller](t)(s.Auth.VerifySecret(ctx, startTime, setUpNode(t, s, b, startTime).APIKey, ""))
		must[api.Registration](t)(s.At(startTime, c).Refresh(ctx, api.RefreshRequest{Sysinfo: b.sysinfoWithNIC(second)}))
		mustSight(t, s, api.Sighting{MAC: b.mac, UUID: b.uuid})
		first := must[api.BootRecord](t)(s.At(startTime, ada).SetBootRecord(ctx, b.mac, api.BootChange{KernelArgs: &[]string{"iommu=pt"}, Mode: new(api.RescueMode)}))
		policy := must[api.BootPolicy](t)(s.Netboot.BootPolicy(ctx))
		policy.AutoEnroll = false
		must[api.BootPolicy](t)(s.At(startTime, ada).SetBootPolicy(ctx, policy))

		for _, v := range []api.Sighting{{MAC: foreign, UUID: b.uuid}, {MAC: second}, {MAC: second, UUID: machineNo(2).uuid}} {
			if r := mustSight(t, s, v); r.State != api.Discovered || r.Address != "" {
				t.Errorf("%+v was taken for the node: %+v", v, r)
			}
		}
		r := mustSight(t, s, api.Sighting{MAC: second, UUID: b.uuid})
		if r.State != api.Enrolled || r.ServerUUID != b.uuid || r.Address == "" || r.Address == first.Address || r.Mode != api.RescueMode ||
			*r.AssignedImage != *first.AssignedImage || !slices.Equal(r.KernelArgs, first.KernelArgs) {
			t.Errorf("the second NIC has %+v, the first %+v", r, first)
		}
		for _, mode := range []api.BootMode{api.NormalMode, api.RescueMode} {
			must[api.BootRecord](t)(s.At(startTime, ada).SetBootRecord(ctx, second, api.BootChange{Mode: &mode, KernelArgs: &[]string{"quiet"}, Networking: &api.Networking{Hostname: "second"}}))
			if r := must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, b.mac)); r.Mode != mode || !slices.Equal(r.KernelArgs, []string{"quiet"}) || r.Networking.Hostname == "second" {
				t.Errorf("after the second NIC got the mode %s, the first has %+v", mode, r)
			}
			if r := must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, foreign)); r.Mode != api.NormalMode {
				t.Errorf("another machine's NIC has the mode %s", r.Mode)
			}
		}
		checkStore(t, s)
	})
}
