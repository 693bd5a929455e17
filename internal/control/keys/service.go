// Package keys manages the certificate authority and the master key, and rotates both.
package keys

import (
	"sync"

	"muster.internal/api"
	"muster.internal/internal/control/auth"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/replicas"
	"muster.internal/internal/control/task"
)

// Config holds the settings of the service.
type Config struct {
	TLSDir      string // holds the server certificate and a copy of the CA certificate
	KeyFile     string // holds the master keys
	OwnsKeyFile bool   // musterd may write KeyFile
	Listen      string // this replica's listen address, which identifies it in messages
}

// A Service manages the CA and the master key on one replica. It is safe for concurrent use.
type Service struct {
	*core.Core
	cfg      Config
	replicas *replicas.Service
	auth     *auth.Service

	masterKey    keyState
	refreshingCA sync.Mutex // serializes calls of RefreshAuthority
}

// New returns the service, and adds its tasks to c.
func New(c *core.Core, cfg Config, replicas *replicas.Service, auth *auth.Service) *Service {
	s := &Service{Core: c, cfg: cfg, replicas: replicas, auth: auth}
	s.Collect(s.collectCA)
	s.Tasks.Add(task.Task{
		Name: "keys", Interval: task.Tick, Run: s.watchKeys,
		DuringRecovery: true, // needed in recovery mode too, because another replica may have rotated the keys
		Failure:        "cannot refresh the master key and the CA; will retry",
	})
	if s.Shared() {
		s.Tasks.Add(task.Task{
			Name: "master-key-offer", Interval: task.Tick, Run: s.acceptMasterKey, AtStart: true,
			DuringRecovery: true, // safe in recovery mode, because the task changes only this replica's key file
			Failure:        "cannot save an offered master key; will retry",
		})
	}
	return s
}

// Operations are the operations of the service, on behalf of one caller.
type Operations struct {
	*Service
	by api.Caller
}

// As returns the operations for a caller who has been authorized.
func (s *Service) As(by api.Caller) Operations { return Operations{s, by} }
