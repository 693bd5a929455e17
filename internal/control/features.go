package control

import (
	"muster.internal/api"
	"muster.internal/internal/control/apply"
	"muster.internal/internal/control/auth"
	"muster.internal/internal/control/burnin"
	"muster.internal/internal/control/confinement"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/doctor"
	"muster.internal/internal/control/erasure"
	"muster.internal/internal/control/events"
	"muster.internal/internal/control/expiry"
	"muster.internal/internal/control/grants"
	"muster.internal/internal/control/hardware"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/control/images"
	"muster.internal/internal/control/keys"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/nodes"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/power"
	"muster.internal/internal/control/quorums"
	"muster.internal/internal/control/recovery"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/replicas"
	"muster.internal/internal/control/secrets"
	"muster.internal/internal/control/selfhost"
	"muster.internal/internal/control/software"
	"muster.internal/internal/control/status"
	"muster.internal/internal/control/steps"
	"muster.internal/internal/control/store"
	"muster.internal/internal/control/webhooks"
)

// Features are the services of the control plane, which share one store. A service may use only the services
// that are listed before it.
type Features struct {
	Core *core.Core

	Replicas     *replicas.Service
	Auth         *auth.Service
	Keys         *keys.Service
	Selfhost     *selfhost.Service
	Secrets      *secrets.Service
	Webhooks     *webhooks.Service
	Images       *images.Service
	Netboot      *netboot.Service
	Quorums      *quorums.Service
	Software     *software.Service
	Planning     *planning.Service
	Hardware     *hardware.Service
	Grants       *grants.Service
	Registration *registration.Service
	Power        *power.Service
	Erasure      *erasure.Service
	Steps        *steps.Service
	BurnIn       *burnin.Service
	Nodes        *nodes.Service
	Delivery     *delivery.Service
	Recovery     *recovery.Service
	Apply        *apply.Service
	Events       *events.Service
	Expiry       *expiry.Service
	Status       *status.Service
	Doctor       *doctor.Service
	Confinement  *confinement.Service
}

// NewFeatures wires the services together. It reads and writes nothing, and starts no task.
// Operations that need the CA, the blob storage or the state directory work only if Open has set those up.
func NewFeatures(s *store.Store, cfg Config) *Features {
	cfg = cfg.withDefaults()
	c := core.New(s, cfg.Dir, core.NewClock(cfg.Now, cfg.SystemClock), cfg.Log)
	keysConfig := keys.Config{TLSDir: cfg.tlsDir(), KeyFile: cfg.keyFile(), OwnsKeyFile: cfg.MasterKeyFile == "", Listen: cfg.Listen}
	doctorConfig := doctor.Config{Listen: cfg.Listen, Names: cfg.Names, SingleSignOn: !cfg.SSO.IsZero()}

	f := &Features{Core: c}
	f.Replicas = replicas.New(c)
	f.Auth = auth.New(c, auth.Config{
		SSO: cfg.SSO, PasswordChanged: cfg.passwordChanged, EndBooter: registration.EndBooter,
		AccessFinders: []store.AccessFinder{
			registration.FindUnusedTokens, registration.FindOpenWindows, webhooks.FindAdded, netboot.FindSSHKeys, delivery.AccountFinder(c.Store),
		},
	})
	f.Keys = keys.New(c, keysConfig, f.Replicas, f.Auth)
	f.Selfhost = selfhost.New(c, selfhost.Config{Store: cfg.Store}, f.Replicas, f.Keys)
	f.Secrets = secrets.New(c)
	f.Webhooks = webhooks.New(c, cfg.WebhookAllow, f.Secrets)
	f.Images = images.New(c)
	f.Netboot = netboot.New(c, f.Images)
	f.Quorums = quorums.New(c)
	f.Software = software.New(c)
	f.Planning = planning.New(c, f.Netboot, f.Software, httpapi.Rehearse)
	f.Hardware = hardware.New(c, f.Planning)
	f.Grants = grants.New(c, grants.Config{Provider: cfg.Provider, Allow: cfg.ProviderAllow}, f.Planning)
	f.Registration = registration.New(c, cfg.HeartbeatInterval, f.Replicas, f.Keys, f.Images, f.Netboot, f.Hardware)
	f.Power = power.New(c, cfg.BMCAllow, f.Netboot, f.Planning, f.Registration)
	f.Erasure = erasure.New(c, f.Replicas, f.Planning, f.Power)
	f.Steps = steps.New(c)
	f.BurnIn = burnin.New(c)
	f.Nodes = nodes.New(c, f.Auth, f.Netboot, f.Quorums, f.Planning, f.Power, f.Erasure)
	f.Delivery = delivery.New(c, cfg.OutageAfter,
		f.Secrets, f.Replicas, f.Auth, f.Keys, f.Netboot, f.Quorums, f.Planning, f.Grants, f.Power, f.Nodes)
	f.Recovery = recovery.New(c, f.Replicas, f.Keys, f.Planning, f.Delivery)
	f.Apply = apply.New(c, f.Planning, f.Delivery)
	f.Events = events.New(c, cfg.AuditRetention, f.Auth, f.Planning, f.Registration, f.Hardware, f.Nodes, f.Recovery)
	f.Expiry = expiry.New(c, f.Netboot, f.Registration, f.Nodes, f.Delivery, f.Events)
	f.Status = status.New(c, f.Keys, f.Webhooks, f.Images, f.Netboot, f.Quorums, f.Software, f.Planning,
		f.Registration, f.Grants, f.Hardware, f.Power, f.Erasure, f.BurnIn, f.Nodes, f.Delivery)
	f.Doctor = doctor.New(c, doctorConfig, f.Replicas, f.Selfhost, f.Images, f.Netboot, f.Delivery, f.Recovery, f.Status)
	f.Confinement = confinement.New(c, f.Planning)
	// Services reach Status through this function, because it is created after them.
	c.Views = func(by api.Caller) core.Views { return f.Status.As(by) }
	return f
}

// These aliases give distinct names to the types that the struct below embeds, which are all named
// Operations or Service.
type (
	replicasOperations     = *replicas.Service
	authOperations         = auth.Operations
	keysOperations         = keys.Operations
	selfhostOperations     = selfhost.Operations
	webhooksOperations     = webhooks.Operations
	secretsOperations      = secrets.Operations
	imagesOperations       = images.Operations
	netbootOperations      = netboot.Operations
	quorumsOperations      = quorums.Operations
	softwareOperations     = *software.Service
	planningOperations     = planning.Operations
	hardwareOperations     = hardware.Operations
	grantsOperations       = grants.Operations
	registrationOperations = registration.Operations
	powerOperations        = power.Operations
	erasureOperations      = erasure.Operations
	stepsOperations        = steps.Operations
	burninOperations       = burnin.Operations
	nodesOperations        = nodes.Operations
	deliveryOperations     = delivery.Operations
	recoveryOperations     = recovery.Operations
	applyOperations        = apply.Operations
	eventsOperations       = events.Operations
	statusOperations       = status.Operations
	doctorOperations       = *doctor.Service
)

// operations implements the API. Each of its methods comes from exactly one feature.
type operations struct {
	replicasOperations
	authOperations
	keysOperations
	selfhostOperations
	webhooksOperations
	secretsOperations
	imagesOperations
	netbootOperations
	quorumsOperations
	softwareOperations
	planningOperations
	hardwareOperations
	grantsOperations
	registrationOperations
	powerOperations
	erasureOperations
	stepsOperations
	burninOperations
	nodesOperations
	deliveryOperations
	recoveryOperations
	applyOperations
	eventsOperations
	statusOperations
	doctorOperations
}

// AsPoller implements httpapi.Service.
func (f *Features) AsPoller(by api.Caller) httpapi.Poller { return f.Delivery.As(by) }

// As returns the API's operations on behalf of a caller. They check only the permissions that depend
// on a request's content; the code that calls As must check the others.
func (f *Features) As(by api.Caller) httpapi.Session {
	return &operations{
		f.Replicas,
		f.Auth.As(by),
		f.Keys.As(by),
		f.Selfhost.As(by),
		f.Webhooks.As(by),
		f.Secrets.As(by),
		f.Images.As(by),
		f.Netboot.As(by),
		f.Quorums.As(by),
		f.Software,
		f.Planning.As(by),
		f.Hardware.As(by),
		f.Grants.As(by),
		f.Registration.As(by),
		f.Power.As(by),
		f.Erasure.As(by),
		f.Steps.As(by),
		f.BurnIn.As(by),
		f.Nodes.As(by),
		f.Delivery.As(by),
		f.Recovery.As(by),
		f.Apply.As(by),
		f.Events.As(by),
		f.Status.As(by),
		f.Doctor,
	}
}
