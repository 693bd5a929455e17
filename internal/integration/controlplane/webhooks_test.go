package controlplane_test

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/store"
	"muster.internal/internal/control/webhooks"
)

// A webhookTest drives the schedule of one webhook, with a clock of its own.
type webhookTest struct {
	*testing.T
	s   *Fixture
	now time.Time
}

var rejected = webhooks.Result{Status: 500, Duration: 7 * time.Millisecond, Err: errors.New("example.net returned 500")}

func newWebhookTest(t *testing.T, s *Fixture, kinds ...string) *webhookTest {
	Must[api.CreatedWebhook](t)(s.Webhooks.SaveWebhook(t.Context(), StartTime, Ada, api.AddWebhookRequest{Name: "w", URL: "https://example.net/", Kinds: kinds}))
	return &webhookTest{t, s, StartTime}
}

func (w *webhookTest) ok(err error) {
	w.Helper()
	if err != nil {
		w.Fatal(err)
	}
}

// emit writes n audit entries about a kind of subject, and queues them.
func (w *webhookTest) emit(subject string, n int) {
	w.ok(w.s.Write(w.Context(), "emitting", w.now, Ada, func(t *store.Tx) (err error) {
		for i := 0; i < n && err == nil; i++ {
			_, err = t.Audit("change", fmt.Sprint(subject, "/", i), nil)
		}
		return err
	}))
	w.ok(w.s.Webhooks.QueueWebhookEvents(w.Context(), w.now, "w"))
}

func (w *webhookTest) lease() *webhooks.Attempt {
	return Must[*webhooks.Attempt](w)(w.s.Webhooks.LeaseWebhook(w.Context(), w.now, "w"))
}

// attempt advances the clock and records r for the due delivery. It returns its number, or 0.
func (w *webhookTest) attempt(after time.Duration, r webhooks.Result) int64 {
	w.now = w.now.Add(after)
	a := w.lease()
	if a == nil {
		return 0
	}
	w.ok(w.s.Webhooks.RecordWebhookResult(w.Context(), w.now, a, r))
	return a.Delivery.Number
}

func (w *webhookTest) state() api.Webhook {
	return Must[api.Webhook](w)(w.s.Webhooks.Webhook(w.Context(), "w"))
}

func (w *webhookTest) delivery(number int64) api.WebhookDelivery {
	return Must[api.WebhookDelivery](w)(w.s.Webhooks.WebhookDelivery(w.Context(), "w", number))
}

func (w *webhookTest) numbers(state api.DeliveryState) (numbers []int64) {
	for _, d := range Must[[]api.WebhookDelivery](w)(api.All(w.Context(), w.s.Webhooks.WebhookDeliveries, api.WebhookDeliveryFilter{Webhook: "w", State: state, Paging: api.Paging{Limit: 2}})) {
		numbers = append(numbers, d.Number)
	}
	return numbers
}

func TestWebhookRetriesThenFails(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		w := newWebhookTest(t, s)
		w.emit("node", 1)
		head, changes := Must[int64](t)(s.Head(t.Context())), s.ChangeCount()
		first := w.delivery(1)
		for d := first; d.State == api.DeliveryPending; d = w.delivery(1) {
			if d.Attempts > 0 && w.attempt(d.RetryAt.Sub(w.now)-time.Millisecond, rejected) != 0 {
				t.Fatalf("attempt %d was early", d.Attempts+1)
			}
			if w.attempt(time.Millisecond, rejected) != 1 {
				t.Fatalf("attempt %d was not made", d.Attempts+1)
			}
		}
		d, took := w.delivery(1), w.now.Sub(StartTime)
		if d.State != api.DeliveryFailed || d.Attempts != 32 || d.Status != 500 || d.Duration != 7 || d.Error != rejected.Err.Error() || took < 22*time.Hour || took > 23*time.Hour {
			t.Errorf("after %s: %+v", took, d)
		}
		if h := w.state(); !h.Failing() || h.Failed != 1 || h.Pending != 0 {
			t.Errorf("webhook: %+v", h)
		}
		if Must[int64](t)(s.Head(t.Context())) != head || s.ChangeCount() != changes {
			t.Error("delivering an event counted as a change")
		}

		Must[api.WebhookDelivery](t)(s.At(w.now, Ada).RedeliverWebhook(t.Context(), "w", 1))
		w.attempt(0, webhooks.Result{Status: 200})
		if d, h := w.delivery(1), w.state(); d.State != api.DeliveryDelivered || d.MessageID != first.MessageID || d.Error != "" || h.Failures != 0 || h.Failed != 0 {
			t.Errorf("after redelivery: %+v, %+v", d, h)
		}
	})
}

func TestRejectedEventDoesNotBlockLaterOnes(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		w := newWebhookTest(t, s, "node")
		w.emit("disk", 2) // not subscribed
		w.emit("node", 3)
		var accepted webhooks.Result
		got := []int64{w.attempt(0, rejected), w.attempt(0, accepted), w.attempt(time.Second, accepted), w.attempt(0, accepted), w.attempt(0, accepted), w.attempt(4*time.Second, rejected)}
		if want := []int64{1, 0, 2, 3, 0, 1}; !slices.Equal(got, want) {
			t.Errorf("attempted %v, want %v", got, want)
		}
		if all, pending := w.numbers(""), w.numbers(api.DeliveryPending); !slices.Equal(all, []int64{3, 2, 1}) || !slices.Equal(pending, []int64{1}) {
			t.Errorf("listed %v, of which %v are pending", all, pending)
		}

		w.ok(s.Webhooks.PurgeWebhookDeliveries(t.Context(), StartTime.Add(store.WebhookRetention)))
		if n := len(w.numbers("")); n != 3 {
			t.Errorf("%d deliveries remain within their retention, want 3", n)
		}
		ExecSQL(t, s, fmt.Sprint("UPDATE webhooks SET last_number = ", store.MaxDelivered+2))
		w.ok(s.Webhooks.PurgeWebhookDeliveries(t.Context(), w.now))
		if got := w.numbers(""); !slices.Equal(got, []int64{3, 1}) {
			t.Errorf("%v remain beyond the count limit, want 3 and the pending 1", got)
		}
		w.ok(s.Webhooks.PurgeWebhookDeliveries(t.Context(), w.now.Add(store.WebhookRetention+time.Second)))
		if got := w.numbers(""); !slices.Equal(got, []int64{1}) {
			t.Errorf("%v remain after their retention, want the pending 1", got)
		}
	})
}

func TestWebhookLeaseIsRenewed(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		w := newWebhookTest(t, s)
		w.emit("node", 1)
		slow := w.lease()
		for range 5 {
			w.now = w.now.Add(store.WorkLease / 2)
			if w.lease() != nil || !Must[bool](t)(s.Webhooks.RenewWebhookLease(t.Context(), w.now, slow)) {
				t.Fatal("a lease was lost although it was renewed")
			}
		}
		w.now = w.now.Add(9 * time.Second)
		if w.lease() == nil || Must[bool](t)(s.Webhooks.RenewWebhookLease(t.Context(), w.now, slow)) {
			t.Error("a replica that was frozen for 9 seconds kept its lease")
		}
	})
}

func TestWebhookLease(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		w := newWebhookTest(t, s)
		w.emit("node", 2)
		stalled := w.lease()
		Must[api.WebhookDelivery](t)(s.At(w.now, Ada).RedeliverWebhook(t.Context(), "w", 2))
		if n := w.attempt(store.WorkLease-time.Second, webhooks.Result{}); n != 0 {
			t.Fatalf("delivery %d was leased while another was being sent", n)
		}
		if n := w.attempt(time.Second, webhooks.Result{}); n != 1 {
			t.Fatalf("delivery %d was leased after the lease expired, want 1", n)
		}
		w.ok(s.Webhooks.RecordWebhookResult(t.Context(), w.now, stalled, rejected))
		if d := w.delivery(1); d.State != api.DeliveryDelivered || d.Attempts != 1 {
			t.Errorf("a replica that lost its lease changed the delivery: %+v", d)
		}

		// A lease taken by a clock that was a day ahead does not stop deliveries for a day.
		Must[*webhooks.Attempt](t)(s.Webhooks.LeaseWebhook(t.Context(), w.now.Add(24*time.Hour), "w"))
		if n := w.attempt(0, webhooks.Result{}); n != 2 {
			t.Errorf("delivery %d was leased, want 2", n)
		}
	})
}

func TestFullWebhookQueueSkipsNoEvent(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		w := newWebhookTest(t, s)
		w.emit("node", api.WebhookQueueLimit+30)
		if h, due := w.state(), Must[[]string](t)(s.Webhooks.WebhooksDue(t.Context(), w.now, true)); h.Pending != api.WebhookQueueLimit || len(due) != 1 {
			t.Fatalf("%d deliveries are pending; due: %v", h.Pending, due)
		}
		test := Must[api.WebhookDelivery](t)(s.At(w.now, Ada).TestWebhook(t.Context(), "w"))
		if n := w.attempt(0, rejected); n != test.Number || w.delivery(n).State != api.DeliveryFailed || w.state().Failed != 0 {
			t.Errorf("delivery %d went before the test, or the test was not attempted exactly once", n)
		}
		w.attempt(time.Second, webhooks.Result{})
		w.emit("node", 0)
		if got := w.state().Pending; got != api.WebhookQueueLimit+29 {
			t.Errorf("%d deliveries are pending after one was sent, want %d", got, api.WebhookQueueLimit+29)
		}
	})
}

func TestIdempotencyKeysAreBounded(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		record := func(key string) {
			Must[api.CreatedKey](t)(s.At(StartTime, Ada).CreateKey(s.NewIdempotencyKey(Ada, key, nil, key).Bind(t.Context()), api.CreateKeyRequest{Scope: api.ScopeFull}))
		}
		known := func(key string) bool {
			return Must[*store.IdempotencyKeyUse](t)(s.IdempotencyKeyUse(t.Context(), StartTime, s.NewIdempotencyKey(Ada, key, nil, ""))) != nil
		}
		record("oldest")
		record("older")
		ExecSQL(t, s, fmt.Sprint("UPDATE idempotency_keys SET number = ", store.MaxIdempotencyKeys, " WHERE number = 2"))
		record("new")
		if known("oldest") || !known("older") || !known("new") {
			t.Errorf("known keys: oldest %v, older %v, new %v", known("oldest"), known("older"), known("new"))
		}
		for _, age := range []time.Duration{api.IdempotencyTTL - time.Second, api.IdempotencyTTL} {
			if err := s.PurgeIdempotencyKeys(t.Context(), StartTime.Add(age)); err != nil || known("new") != (age < api.IdempotencyTTL) {
				t.Errorf("after a purge at %s: known %v, error %v", age, known("new"), err)
			}
		}
	})
}
