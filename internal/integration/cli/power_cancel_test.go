package cli_test

import (
	"testing"

	"muster.internal/api"
	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/sim/redfish"
	"muster.internal/internal/testbed"
)

// TestReplacedPowerActionIsNotRepeated replaces an action while its BMC is refusing it as busy.
func TestReplacedPowerActionIsNotRepeated(t *testing.T) {
	t.Parallel()
	s := redfish.New(redfish.Config{Serial: "NEW70001", Username: "root", Password: "the password", Machine: new(redfish.Switch)})
	address, _, stop := s.Listen()
	t.Cleanup(stop)
	f := clitest.Start(t, 0)
	f.Succeed("machine import " + f.WriteFile("new.csv", "serial,hostname,bmc\nNEW70001,new,"+address+"\n"))
	f.Expect(cmdutil.ExitOK, "the password\n", "machine bmc confirm new --username root --yes", "power is off")
	s.SetFaults(redfish.Faults{Busy: 1 << 30})
	before := s.State().Requests
	m, err := f.Dev.Fleet().MachineView(t.Context(), "new")
	request := func(action api.PowerAction) {
		if err == nil {
			_, err = f.Dev.Fleet().RequestPower(t.Context(), api.PowerRequest{Machines: []string{m.PowerID()}, Action: action})
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	request(api.PowerActionOn)
	testbed.WaitFor(t, "a repeated request", func() bool { return s.State().Requests > before+10 })
	request(api.PowerActionOff)
	testbed.WaitFor(t, "the power-off", func() bool {
		m, err := f.Dev.Fleet().MachinePower(t.Context(), m.PowerID())
		return err == nil && m.Operation.Outcome == api.PowerSucceeded
	})
}
