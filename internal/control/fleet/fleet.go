// Package fleet combines the control plane's services over one store, and expires
// overdue state on their behalf.
//
// Each service is a subpackage that holds its operations and the SQL that only it
// uses. No service imports another; code that two of them need belongs in package
// store. The tests of db, store and the services are one suite in this package,
// and run on both SQLite and PostgreSQL.
package fleet

import (
	"context"

	"muster.internal/internal/control/auth"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/erasure"
	"muster.internal/internal/control/grants"
	"muster.internal/internal/control/hardware"
	"muster.internal/internal/control/images"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/nodes"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/power"
	"muster.internal/internal/control/quorums"
	"muster.internal/internal/control/recovery"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/selfhost"
	"muster.internal/internal/control/store"
	"muster.internal/internal/control/webhooks"
)

// The aliases give the embedded services distinct field names.
type (
	authService         = auth.Service
	netbootService      = netboot.Service
	registrationService = registration.Service
	nodesService        = nodes.Service
	deliveryService     = delivery.Service
	planningService     = planning.Service
	quorumsService      = quorums.Service
	webhookService      = webhooks.Service
	recoveryService     = recovery.Service
	erasureService      = erasure.Service
	powerService        = power.Service
	hardwareService     = hardware.Service
	grantsService       = grants.Service
	imagesService       = images.Service
	selfhostService     = selfhost.Service
)

// A Fleet provides the operations of every service. It is safe for concurrent use.
type Fleet struct {
	*store.Store
	*authService
	*netbootService
	*registrationService
	*nodesService
	*deliveryService
	*planningService
	*quorumsService
	*webhookService
	*recoveryService
	*erasureService
	*powerService
	*hardwareService
	*grantsService
	*imagesService
	*selfhostService
}

// Open opens the store, creating and migrating it as needed, and returns the
// services over it. The caller must call Close.
func Open(ctx context.Context, o store.Options) (*Fleet, error) {
	s, err := store.Open(ctx, o, selfhost.Guard{})
	if err != nil {
		return nil, err
	}
	f := &Fleet{
		Store:               s,
		authService:         &auth.Service{Store: s},
		netbootService:      &netboot.Service{Store: s},
		registrationService: &registration.Service{Store: s},
		nodesService:        &nodes.Service{Store: s},
		deliveryService:     &delivery.Service{Store: s},
		planningService:     &planning.Service{Store: s},
		quorumsService:      &quorums.Service{Store: s},
		webhookService:      &webhooks.Service{Store: s},
		erasureService:      &erasure.Service{Store: s},
		powerService:        &power.Service{Store: s},
		hardwareService:     &hardware.Service{Store: s},
		grantsService:       &grants.Service{Store: s},
		imagesService:       &images.Service{Store: s},
		selfhostService:     &selfhost.Service{Store: s},
		recoveryService: &recovery.Service{Store: s, Owners: recovery.Owners{
			RemoveWebhook: webhooks.Remove, RestrictBootPolicy: netboot.RestrictBootPolicy, ClearRootPassword: netboot.DeleteRootPassword,
			RemoveProviderRoles: grants.RemoveProviderRoles, RevokeModuleAccess: planning.RevokeModuleAccess,
		}},
	}
	return f, nil
}
