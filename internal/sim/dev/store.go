package dev

import (
	"encoding/json"
	"errors"
	"io/fs"

	"muster.internal/internal/credential"
	"muster.internal/internal/host/nodeclient"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sim"
)

// nextCredentialFile is the agent's file for the new credential of an unfinished key rotation.
const nextCredentialFile = "credential.next"

// A diskStore implements nodeclient.Store. It keeps the node's credentials on the simulated disks, so that
// they survive a restart of the simulation. The certificate and the agent's state are only in memory.
type diskStore struct {
	*sim.Store
	l *linkedNode
}

func (s diskStore) LoadCredentials() (nodeclient.Credentials, error) {
	s.Credentials.Next = nil
	data, err := poolFiles{s.l.m}.Read(nextCredentialFile)
	if errors.Is(err, fs.ErrNotExist) {
		return s.Credentials, nil
	}
	if err != nil {
		return nodeclient.Credentials{}, err
	}
	err = json.Unmarshal(data, &s.Credentials.Next)
	return s.Credentials, err
}

func (s diskStore) SaveCredential(c setup.Credential) error {
	m := s.l.m
	m.mu.Lock()
	defer m.mu.Unlock()
	if err := m.hw.Driver().ReplaceCredential(c); err != nil {
		return err
	}
	s.Credentials.Current = c
	return m.save()
}

func (s diskStore) SaveNextCredential(c *setup.Credential) error {
	files := poolFiles{s.l.m}
	if c == nil {
		return files.Write(nextCredentialFile, nil)
	}
	data, err := json.Marshal(c)
	if err != nil {
		return err
	}
	return files.Write(nextCredentialFile, data)
}

func (s diskStore) SaveIdentity(id credential.Identity) error {
	s.l.m.mu.Lock()
	defer s.l.m.mu.Unlock()
	return s.Store.SaveIdentity(id)
}

// DeleteIdentity discards the node's whole system. The revoked credential stays on the disks.
func (s diskStore) DeleteIdentity() error {
	s.l.m.node = nil
	s.l.m.disableLocalBoot()
	return s.l.quorum.Leave()
}
