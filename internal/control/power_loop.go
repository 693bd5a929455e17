package control

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/bmc"
	"muster.internal/internal/control/power"
	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/sys/metrics"
)

// savePowerTimeout limits saving a result, which continues during a shutdown.
const savePowerTimeout = 5 * time.Second

// runPower polls BMCs and carries out power actions until ctx ends. Each leased BMC gets its
// own goroutine, so one that hangs holds up nothing but itself.
func (c *Control) runPower(ctx context.Context) {
	var calls sync.WaitGroup
	defer calls.Wait()
	c.runEveryTick(ctx, c.unlessRecovering(func(ctx context.Context) error {
		leases, err := c.store.LeaseBMCs(ctx, c.now(), c.markConnected)
		for _, l := range leases {
			calls.Go(func() { c.useBMCLease(ctx, l) })
		}
		return err
	}), "cannot load the BMCs that are due; will retry")
}

// A heldLease is a lease that is renewed while it is in use. Each renewal replaces it.
type heldLease struct {
	mu      sync.Mutex
	current power.BMCLease
}

// renewBMCLease renews h until ctx ends. If it cannot, it calls onLost before the lease expires.
func (c *Control) renewBMCLease(ctx context.Context, h *heldLease, onLost func()) {
	const interval, safeTerm = power.BMCLeaseTerm / 4, power.BMCLeaseTerm * 3 / 4
	expiry := time.AfterFunc(safeTerm, onLost)
	defer expiry.Stop()
	for ctxtime.Sleep(ctx, interval) == nil {
		began := time.Now()
		renewCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), interval)
		h.mu.Lock()
		renewed, held, err := c.store.RenewBMC(renewCtx, c.now(), h.current)
		h.current = renewed
		h.mu.Unlock()
		cancel()
		if held {
			expiry.Reset(safeTerm - time.Since(began))
		} else if err == nil {
			onLost()
		}
	}
}

// useBMCLease makes the calls of l, renewing it meanwhile, and saves their result.
func (c *Control) useBMCLease(ctx context.Context, l power.BMCLease) {
	h := &heldLease{current: l}
	callCtx, stop := context.WithCancel(ctx)
	var renewal sync.WaitGroup
	renewal.Go(func() { c.renewBMCLease(callCtx, h, stop) })
	seen, failure := c.callBMC(callCtx, l, h)
	interrupted := callCtx.Err() != nil
	stop()
	renewal.Wait()
	l = h.current
	saveCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), savePowerTimeout)
	defer cancel()
	var err error
	switch {
	case failure == nil:
		err = c.store.ReleaseBMC(saveCtx, c.now(), l, seen, "")
	case interrupted:
		err = c.store.AbandonBMC(saveCtx, c.now(), l)
	default:
		err = c.store.ReleaseBMC(saveCtx, c.now(), l, seen, describeBMCError(failure))
	}
	if err != nil {
		c.log.Warn("cannot save the result of a call to a BMC; the call is repeated when its lease expires", "machine", l.MachineID(), "error", err)
	}
}

// callBMC carries out the lease's operation, if it has one, and then reads the power state.
func (c *Control) callBMC(ctx context.Context, l power.BMCLease, h *heldLease) (power.PowerObservation, error) {
	timeout := power.PowerPollTimeout
	if l.Run != nil {
		timeout = power.PowerActionTimeout
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	controller, err := c.connectBMC(ctx, l.BMC, l.LegacyBoot)
	if err != nil {
		return power.PowerObservation{State: api.PowerUnknown, At: c.now()}, err
	}
	defer controller.Close()
	if l.Run == nil {
		return c.observePower(ctx, controller)
	}
	failure := c.runPowerAction(ctx, controller, l, h)
	seen, _ := c.observePower(ctx, controller) // the action has read back its own effect
	return seen, failure
}

// observePower takes the time first, so that the evidence is never older than it claims.
func (c *Control) observePower(ctx context.Context, controller bmc.Controller) (seen power.PowerObservation, err error) {
	seen.At = c.now()
	seen.State, err = controller.Power(ctx)
	return seen, err
}

func (c *Control) runPowerAction(ctx context.Context, controller bmc.Controller, l power.BMCLease, h *heldLease) error {
	switch action := l.Run.Action; action {
	case api.PowerActionOn:
		return controller.SetPower(ctx, api.PowerOn)
	case api.PowerActionOff:
		return controller.SetPower(ctx, api.PowerOff)
	case api.PowerActionShutdown:
		return controller.Shutdown(ctx)
	case api.PowerActionCycle:
		return c.cyclePower(ctx, controller, l, h)
	case api.PowerActionNextBoot:
		return controller.SetNextBoot(ctx, l.Run.Device)
	case api.PowerActionIdentifyOn, api.PowerActionIdentifyOff:
		return controller.SetIdentify(ctx, action == api.PowerActionIdentifyOn)
	}
	return fmt.Errorf("this version of musterd does not know the action %s; upgrade every replica", l.Run.Action)
}

// cyclePower powers the machine off and on. In between it checks that the cycle is still
// allowed, because the machine may have been expunged meanwhile. It does not use the protocols'
// own cycle commands: several vendors lack them, and their off phase can pass between two readings.
func (c *Control) cyclePower(ctx context.Context, controller bmc.Controller, l power.BMCLease, h *heldLease) error {
	if l.Run.OffAt.IsZero() {
		if err := controller.SetPower(ctx, api.PowerOff); err != nil {
			return err
		}
		h.mu.Lock()
		proceed, err := c.store.SaveCycleOff(ctx, c.now(), h.current, power.PowerObservation{State: api.PowerOff, At: c.now()})
		h.mu.Unlock()
		if err != nil {
			return fmt.Errorf("the machine was left off, because its state could not be saved: %w; run muster power on %s", err, l.MachineID())
		} else if !proceed {
			return errors.New("the machine was left off, because the cycle was canceled")
		}
	}
	if err := controller.SetPower(ctx, api.PowerOn); err != nil {
		return fmt.Errorf("the machine was powered off and may still be off: %w", err)
	}
	return nil
}

var (
	powerGauge      = metrics.Gauge("muster_machine_power", "Machines with a confirmed BMC, by power state. A BMC that does not answer counts as unknown.", "state")
	powerOperations = metrics.Gauge("muster_power_operations", "Machines with a confirmed BMC, by the outcome of their latest power action.", "outcome")
)

func (c *Control) collectPower(s metrics.Scrape) {
	ctx, cancel := context.WithTimeout(context.Background(), scrapeTimeout)
	defer cancel()
	all, err := api.All(ctx, session{c, api.SystemCaller}.PowerStates, api.PowerFilter{})
	if err != nil {
		c.log.Warn("cannot read the power states for metrics", "error", err)
		return
	}
	states, outcomes := map[string]int{}, map[string]int{}
	for _, m := range all {
		states[string(m.State)]++
		if m.Operation != nil {
			outcomes[string(m.Operation.Outcome)]++
		}
	}
	addCounts(s, powerGauge, states, api.PowerOn, api.PowerOff, api.PowerTransitioning, api.PowerUnknown)
	addCounts(s, powerOperations, outcomes, api.PowerPending, api.PowerSucceeded, api.PowerFailed)
}
