// Makes calls with grpc-go. check_grpc_clients.py describes the arguments, the input and the output.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"io"
	"log"
	"os"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

type call struct {
	Path, Style     string
	Requests        []string
	Metadata        map[string]string
	Gzip            bool
	TimeoutMs       time.Duration `json:"timeout_ms"`
	Workers, Rounds int
}

// text is the codec for messages that are plain strings.
type text struct{}

func (text) Name() string                             { return "text" }
func (text) Marshal(message any) ([]byte, error)      { return []byte(message.(string)), nil }
func (text) Unmarshal(data []byte, message any) error { *message.(*string) = string(data); return nil }

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

// exchange passes each response to keep, and returns the error that ended the call.
func exchange(connection *grpc.ClientConn, c call, keep func(string), options ...grpc.CallOption) error {
	ctx, cancel := context.WithTimeout(context.Background(), c.TimeoutMs*time.Millisecond)
	defer cancel()
	for name, value := range c.Metadata {
		if strings.HasSuffix(name, "-bin") {
			value = string(must(hex.DecodeString(value)))
		}
		ctx = metadata.AppendToOutgoingContext(ctx, name, value)
	}
	var response string
	received := func(err error) error {
		if err == nil {
			keep(response)
		}
		return err
	}
	if c.Style == "unary" {
		return received(connection.Invoke(ctx, c.Path, c.Requests[0], &response, options...))
	}
	stream, err := connection.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, c.Path, options...)
	if err != nil {
		return err
	}
	for _, request := range c.Requests {
		stream.SendMsg(request) // RecvMsg reports the reason for a failure.
		if c.Style != "stream" && err == nil {
			err = received(stream.RecvMsg(&response))
		}
	}
	if c.Style == "cancel" {
		cancel()
	} else {
		stream.CloseSend()
	}
	for err == nil {
		err = received(stream.RecvMsg(&response))
	}
	if err == io.EOF {
		return nil
	}
	return err
}

func result(connection *grpc.ClientConn, c call) map[string]any {
	responses, trailers := []string{}, map[string]string{}
	var trailer metadata.MD
	options := []grpc.CallOption{grpc.ForceCodec(text{}), grpc.Trailer(&trailer)}
	if c.Gzip {
		options = append(options, grpc.UseCompressor(gzip.Name))
	}
	end := status.Convert(exchange(connection, c, func(each string) { responses = append(responses, each) }, options...))
	for name, values := range trailer {
		if trailers[name] = values[0]; strings.HasSuffix(name, "-bin") {
			trailers[name] = hex.EncodeToString([]byte(values[0]))
		}
	}
	return map[string]any{"code": end.Code(), "message": end.Message(), "responses": responses, "trailers": trailers}
}

func main() {
	security := grpc.WithInsecure()
	if files := os.Args[2:]; len(files) > 0 {
		config := tls.Config{RootCAs: x509.NewCertPool(), Certificates: []tls.Certificate{must(tls.LoadX509KeyPair(files[1], files[2]))}}
		config.RootCAs.AppendCertsFromPEM(must(os.ReadFile(files[0])))
		security = grpc.WithTransportCredentials(credentials.NewTLS(&config))
	}
	connection, input := must(grpc.Dial(os.Args[1], security)), json.NewDecoder(os.Stdin)
	for c := (call{}); input.Decode(&c) == nil; c = (call{}) {
		finished, results := make(chan map[string]any), []any{}
		for worker := 0; worker < c.Workers; worker++ {
			go func(c call) {
				for round := 0; round < c.Rounds; round++ {
					finished <- result(connection, c)
				}
			}(c)
		}
		for len(results) < c.Workers*c.Rounds {
			results = append(results, <-finished)
		}
		json.NewEncoder(os.Stdout).Encode(results)
	}
}
