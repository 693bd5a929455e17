package inventory

import (
	"testing"

	"muster.internal/api"
)

func TestIdentify(t *testing.T) {
	const oem = "To Be Filled By O.E.M."
	board, chassis := Nameplate{"Acme", "X11", "B7"}, Nameplate{Vendor: "Cases", Serial: "C7"}
	for _, c := range []struct {
		dmi  DMI
		want Nameplate
	}{
		{DMI{Nameplate{"Dell Inc.", "R640", "S7"}, board, chassis}, Nameplate{"Dell Inc.", "R640", "S7"}},
		{DMI{Nameplate{"Reseller", "Super Server", "S7"}, board, chassis}, Nameplate{"Acme", "X11", "S7"}},
		{DMI{Nameplate{oem, oem, oem}, board, chassis}, board},
		{DMI{Nameplate{"System manufacturer", "System Product Name", "System Serial Number"}, board, chassis}, board},
		{DMI{Nameplate{oem, "R1", "01234567890123456789AB"}, board, chassis}, Nameplate{"Acme", "R1", "B7"}},
		{DMI{Nameplate{Serial: "Not Defined"}, board, chassis}, board},
		{DMI{System: Nameplate{Serial: "SSN12345678901234567"}, Board: Nameplate{Serial: "BSN12345678901234567"}}, Nameplate{}},
		{DMI{Nameplate{Serial: "0000-0000"}, Nameplate{oem, "Default String.", "Type2 - Board Serial Number"}, chassis}, Nameplate{Vendor: "Cases"}},
	} {
		got := Identify(c.dmi)
		if got != c.want {
			t.Errorf("%+v: got %+v, want %+v", c.dmi, got, c.want)
		}
		if again := Identify(DMI{System: got}); again != got {
			t.Errorf("the control plane changes the agent's %+v to %+v", got, again)
		}
	}
}

func TestSpellingsOfAVendorAreOneModel(t *testing.T) {
	for a, b := range map[string]string{
		"Dell Inc.": "DELL", "HP": "Hewlett Packard Enterprise", "Supermicro": "Super Micro Computer, Inc.", "ASRockRack": "ASRock Rack",
	} {
		if ModelKey(a, "R1") != ModelKey(b, " r1") || ModelKey(a, "R1") == ModelKey(b, "R1+") || ModelKey(a, "R1") == ModelKey("Acme", "R1") {
			t.Errorf("%s has the key %q, and %s has %q", a, ModelKey(a, "R1"), b, ModelKey(b, " r1"))
		}
		h := api.Hardware{Vendor: a, Product: "R1", BIOS: api.BIOS{Version: "1"}}
		if got := BelowMinimum(h, []api.FirmwareMinimum{{Vendor: b, Part: "R1", Version: "2"}}); len(got) != 1 {
			t.Errorf("a minimum for %s gives %s the warnings %q", b, a, got)
		}
	}
	if key := ModelKey("Supermicro", "Super Server"); key != "" {
		t.Errorf("a generic product has the key %q", key)
	}
}
