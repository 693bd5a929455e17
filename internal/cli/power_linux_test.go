package cli

import (
	"testing"

	"muster.internal/internal/sim/ipmisim"
	"muster.internal/internal/sim/redfish"
)

func TestPowerByIPMI(t *testing.T) {
	t.Parallel()
	m := new(redfish.Switch)
	b := ipmisim.Start(t, ipmisim.Config{UUID: "4c4c4544-0038-4310-8058-b2c04f503533", Serial: "OLD70001", Username: "root", Password: "swordfish", Machine: m})
	f := newTestFleet(t, 0)
	f.succeed("machine import " + f.writeFile("old.csv", "serial,hostname,bmc\nOLD70001,old,"+b.Address+"\n"))
	const confirm = "bmc confirm old --protocol ipmi --username root --yes"
	f.expect(exitFailed, "swordfish\n", confirm, "cipher suite")
	f.expect(exitOK, "swordfish\n", confirm+" --allow-cipher-suite-3", "power is off; it uses cipher suite 3")
	f.expect(exitOK, "swordfish\n", "bmc confirm old --username root --yes", "it uses cipher suite 3") // as after a change of password
	if f.succeed("power on old", "old: power is on"); !m.PoweredOn() {
		t.Error("the machine is off")
	}
}
