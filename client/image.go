package client

import (
	"context"
	"io"
	"net/http"

	"muster.internal/api"
)

func (c *Client) Images(ctx context.Context, f api.ImageFilter) (api.Page[api.Image], error) {
	return fetch[api.Page[api.Image]](ctx, c, get("/v1/images").withFilter(f))
}

func (c *Client) Image(ctx context.Context, ref string) (api.Image, error) {
	return fetch[api.Image](ctx, c, get("/v1/images", ref))
}

func (c *Client) HasBlob(ctx context.Context, digest string) (bool, error) {
	err := c.do(ctx, call{method: http.MethodHead, path: joinPath([]string{"/v1/blobs", digest})})
	if api.IsCode(err, api.CodeNotFound) {
		return false, nil
	}
	return err == nil, err
}

// PutBlob uploads size bytes from r. It has no timeout other than ctx, and is never
// retried.
func (c *Client) PutBlob(ctx context.Context, digest string, size int64, r io.Reader) error {
	resp, err := c.send(ctx, call{method: http.MethodPut, path: joinPath([]string{"/v1/blobs", digest}), stream: r}, func() io.Reader { return io.LimitReader(r, size) }, size)
	if err != nil {
		return err
	}
	return resp.Body.Close()
}

func (c *Client) AddImage(ctx context.Context, i api.Image) (api.Image, error) {
	return fetch[api.Image](ctx, c, postOnce(i, "/v1/images"))
}

func (c *Client) RemoveImage(ctx context.Context, name string) error {
	return c.do(ctx, remove("/v1/images", name))
}
