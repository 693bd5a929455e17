package client

import (
	"context"
	"io"
	"time"

	"muster.internal/api"
)

func (c *Client) Booters(ctx context.Context) ([]api.BooterStatus, error) {
	return fetchList[api.BooterStatus](ctx, c, get("/v1/booters"))
}

func (c *Client) RemoveBooter(ctx context.Context, name string) error {
	return c.do(ctx, remove("/v1/booters", name))
}

const booterRegistrationsPath = "/v1/booter/registrations"

func (c *Client) Feed(ctx context.Context, booter string, after int64, wait time.Duration) (api.BooterFeed, error) {
	return fetch[api.BooterFeed](ctx, c, get("/v1/booter/feed").withQuery(map[string]string{
		"booter": booter, "after": formatInt(after)}).withWait(wait))
}

func (c *Client) ReportSightings(ctx context.Context, booter string, s []api.Sighting) ([]api.BootRecord, error) {
	in := struct {
		Booter    string         `json:"booter"`
		Sightings []api.Sighting `json:"sightings"`
	}{booter, s}
	return fetchList[api.BootRecord](ctx, c, post(in, "/v1/booter/sightings"))
}

func (c *Client) ReportBooter(ctx context.Context, s api.BooterStatus) error {
	return c.do(ctx, post(s, "/v1/booter/status"))
}

func (c *Client) ImageByDigest(ctx context.Context, digest string) (api.Image, error) {
	return c.Image(ctx, digest)
}

// Blob opens a blob for reading. The caller must close it and verify the digest. It fails
// if no data arrives for 50 seconds, but has no other timeout than ctx.
func (c *Client) Blob(ctx context.Context, digest string) (io.ReadCloser, error) {
	return c.download(ctx, get("/v1/blobs", digest))
}

// download returns the body of a response, which may take any time as long as data arrives.
func (c *Client) download(ctx context.Context, k call) (io.ReadCloser, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	resp, err := c.send(ctx, k, nil, 0)
	if err != nil {
		cancel(nil)
		return nil, err
	}
	return idleLimitedBody{cancelOnClose{resp.Body, cancel}, func() { cancel(c.interrupted(resp, errSilent)) }}, nil
}

func (c *Client) Announce(ctx context.Context, a api.Announcement) (api.Announced, error) {
	return fetch[api.Announced](ctx, c, post(a, "/v1/booter/announce"))
}

func (c *Client) Survey(ctx context.Context, serverUUID string, s api.Survey) error {
	return c.do(ctx, post(s, booterRegistrationsPath, serverUUID, "survey"))
}

func (c *Client) SessionChanged(ctx context.Context, serverUUID string, s api.SessionChange) error {
	return c.do(ctx, post(s, booterRegistrationsPath, serverUUID, "session-changed"))
}

func (c *Client) TakeBundle(ctx context.Context, serverUUID string, r api.TakeRequest) (api.TakenBundle, error) {
	return fetch[api.TakenBundle](ctx, c, post(r, booterRegistrationsPath, serverUUID, "take"))
}

func (c *Client) SetupComplete(ctx context.Context, serverUUID string, o api.SetupOutcome) error {
	return c.do(ctx, post(o, booterRegistrationsPath, serverUUID, "setup-complete"))
}

func (c *Client) SetupFailed(ctx context.Context, serverUUID string, o api.SetupOutcome) error {
	return c.do(ctx, post(o, booterRegistrationsPath, serverUUID, "setup-failed"))
}

func (c *Client) SetupProgress(ctx context.Context, serverUUID string, p api.SetupProgress) error {
	return c.do(ctx, post(p, booterRegistrationsPath, serverUUID, "progress"))
}

func (c *Client) ReportTraces(ctx context.Context, booter string, ts []api.BootTrace) error {
	in := struct {
		Booter string          `json:"booter"`
		Traces []api.BootTrace `json:"traces"`
	}{booter, ts}
	return c.do(ctx, post(in, "/v1/booter/traces"))
}

func (c *Client) TakeRootPassword(ctx context.Context, mac string, q api.BootSecretRequest) (api.BootSecret, error) {
	return fetch[api.BootSecret](ctx, c, post(q, "/v1/booter/boot-records", mac, "root-password"))
}
