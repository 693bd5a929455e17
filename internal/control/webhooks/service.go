// Package webhooks stores event webhooks and schedules their deliveries. Package control
// sends them.
//
// Each webhook has a position in the audit log. QueueWebhookEvents turns the entries after it
// into deliveries, up to a limit, so an outage of the receiver costs no storage and loses no
// event. A replica leases the webhook for each attempt, so a receiver gets one request at a
// time. Queuing and sending write no audit entries, and so cannot cause further events.
package webhooks

import "muster.internal/internal/control/store"

// Service provides the webhook operations of a store.
type Service struct{ *store.Store }
