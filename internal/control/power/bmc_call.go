package power

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/bmc"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/work"
	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/sys/safego"
)

// withTimeToSave returns a context that ends five seconds after ctx. It lets the result of a call
// to a BMC be saved while musterd shuts down. Unlike a fixed timeout, it does not end, and so lose
// the result, merely because the database is slow.
func withTimeToSave(ctx context.Context) (context.Context, context.CancelFunc) {
	saving, cancel := context.WithCancel(context.WithoutCancel(ctx))
	stop := safego.OnDone(ctx, func() { safego.After(5*time.Second, cancel) })
	return saving, func() {
		stop()
		cancel()
	}
}

// lastReadingTimeout limits reading the power state after an action.
const lastReadingTimeout = 30 * time.Second

// callDueBMCs polls BMCs and carries out power actions. Each leased BMC gets its own goroutine, so
// a BMC that hangs delays no other.
func (s *Service) callDueBMCs(ctx context.Context) error {
	leases, err := s.LeaseBMCs(ctx, s.Now(), s.MarkConnected)
	for _, l := range leases {
		s.Tasks.Spawn(func() { s.useBMCLease(ctx, l) })
	}
	return errors.Join(err, s.stopConflictingPolls(ctx))
}

// A heldLease shares a lease between the goroutine that calls the BMC and the one that renews the lease.
// Each renewal replaces the field current, because a lease is identified by its expiry time.
type heldLease struct {
	mu      sync.Mutex
	current BMCLease
}

// use calls f while nothing else uses or replaces the lease.
func (h *heldLease) use(f func(*BMCLease) error) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	return safego.Call(func() error { return f(&h.current) })
}

// renewBMCLease renews h until ctx ends. It calls onLost if the lease was lost, or if renewals have failed
// for so long that the lease is about to expire.
func (s *Service) renewBMCLease(ctx context.Context, h *heldLease, onLost func()) {
	const interval, safeTerm = BMCLeaseTerm / 4, BMCLeaseTerm * 3 / 4
	expiry := safego.After(safeTerm, onLost)
	defer expiry.Stop()
	for ctxtime.Sleep(ctx, interval) == nil {
		began := time.Now()
		renewCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), interval)
		var held bool
		err := h.use(func(l *BMCLease) (err error) {
			*l, held, err = s.RenewBMC(renewCtx, s.Now(), *l)
			return err
		})
		cancel()
		if held {
			expiry.Reset(safeTerm - time.Since(began))
		} else if err == nil {
			onLost()
		}
	}
}

// useBMCLease carries out the poll or power action for which lease l was taken, and saves the result.
// It keeps renewing the lease while the call to the BMC lasts.
func (s *Service) useBMCLease(ctx context.Context, l BMCLease) {
	h := &heldLease{current: l}
	callCtx, stop := context.WithCancel(ctx)
	if l.Run == nil {
		// This is only a poll. Register it for the duration of the call, so that
		// stopConflictingPolls can cancel it.
		defer s.addPoll(l.ID, stop)()
	}
	var renewal sync.WaitGroup
	safego.Go(&renewal, func() { s.renewBMCLease(callCtx, h, stop) })
	seen := PowerObservation{State: api.PowerUnknown, At: s.Now()}
	failure := safego.Call(func() (err error) {
		seen, err = s.callBMC(callCtx, l, h)
		return err
	})
	interrupted := callCtx.Err() != nil
	stop()
	renewal.Wait()

	l = h.current
	saveCtx, cancel := withTimeToSave(ctx)
	defer cancel()
	var err error
	switch {
	case failure == nil:
		err = s.ReleaseBMC(saveCtx, s.Now(), l, seen, "")
	case interrupted:
		err = s.AbandonBMC(saveCtx, s.Now(), l)
	default:
		err = s.ReleaseBMC(saveCtx, s.Now(), l, seen, describeBMCError(failure))
	}
	if err != nil {
		s.Log.Warn("cannot save the result of a call to a BMC; the call is repeated when its lease expires",
			"machine", l.MachineID(), "error", err)
	}
}

// callBMC carries out the lease's operation, if it has one, and then reads the power state.
func (s *Service) callBMC(ctx context.Context, l BMCLease, h *heldLease) (PowerObservation, error) {
	timeout := powerPollTimeout
	if l.Run != nil {
		timeout = powerActionTimeout
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	use := bmcUse{isPoll: l.Run == nil, legacyBoot: l.LegacyBoot}
	if l.Run != nil {
		kind, _ := store.PowerWork(l.Run)
		use.isFence = kind == work.Fence
	}
	controller, err := s.connectBMC(ctx, l.BMC, use)
	if err != nil {
		if l.Run != nil && !l.Run.OffAt.IsZero() {
			// An earlier attempt at this power cycle has already switched the machine off.
			err = fmt.Errorf("%w: %w", errLeftOff, err)
		}
		return PowerObservation{State: api.PowerUnknown, At: s.Now()}, err
	}
	defer controller.Close()
	if l.Run == nil {
		return s.observePower(ctx, controller)
	}
	failure := s.runPowerAction(ctx, controller, l, h)
	// The action has already read back its effect, so this last reading gets little time, and may fail.
	ctx, cancel = context.WithTimeout(ctx, lastReadingTimeout)
	defer cancel()
	seen, _ := s.observePower(ctx, controller)
	return seen, failure
}

// observePower reads the power state. It records the time before the read, so that the state is never older
// than its timestamp says.
func (s *Service) observePower(ctx context.Context, controller bmc.Controller) (seen PowerObservation, err error) {
	seen.At = s.Now()
	seen.State, err = controller.Power(ctx)
	return seen, err
}

func (s *Service) runPowerAction(ctx context.Context, controller bmc.Controller, l BMCLease, h *heldLease) error {
	switch action := l.Run.Action; action {
	case api.PowerActionOn:
		return controller.SetPower(ctx, api.PowerOn)
	case api.PowerActionOff:
		return controller.SetPower(ctx, api.PowerOff)
	case api.PowerActionShutdown:
		return controller.Shutdown(ctx)
	case api.PowerActionCycle:
		return s.cyclePower(ctx, controller, l, h)
	case api.PowerActionNextBoot:
		return controller.SetNextBoot(ctx, l.Run.Device)
	case api.PowerActionIdentifyOn, api.PowerActionIdentifyOff:
		return controller.SetIdentify(ctx, action == api.PowerActionIdentifyOn)
	}
	return fmt.Errorf("this version of musterd does not know the action %s; upgrade every musterd replica", l.Run.Action)
}

var errLeftOff = errors.New("the machine was powered off and may still be off")

// cyclePower powers the machine off and on. Before powering on, it checks that the cycle is still
// allowed, because the machine may have been expunged since the cycle began. It does not use the BMC
// protocols' own cycle commands: several vendors lack them, and they can switch the machine off so
// briefly that no reading of the power state confirms it.
func (s *Service) cyclePower(ctx context.Context, controller bmc.Controller, l BMCLease, h *heldLease) error {
	if l.Run.OffAt.IsZero() {
		if err := controller.SetPower(ctx, api.PowerOff); err != nil {
			return fmt.Errorf("the cycle stopped before the machine was seen off, so check its power: %w", err)
		}
		var proceed bool
		err := h.use(func(current *BMCLease) (err error) {
			proceed, err = s.SaveCycleOff(ctx, s.Now(), *current, PowerObservation{State: api.PowerOff, At: s.Now()})
			return err
		})
		if err != nil {
			return fmt.Errorf("the machine was left off, because its state could not be saved: %w; run muster machine power on %s", err, l.MachineID())
		}
		if !proceed {
			return errors.New("the machine was left off, because the cycle was canceled")
		}
	}
	if err := controller.SetPower(ctx, api.PowerOn); err != nil {
		return fmt.Errorf("%w: %w", errLeftOff, err)
	}
	return nil
}
