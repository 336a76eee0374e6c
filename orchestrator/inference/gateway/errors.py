"""Refusals as the OpenAI API states them: a status, and an error object."""

from __future__ import annotations

from http import HTTPStatus
from typing import Any

from actors.inference.serving.requests import Reason, RefusedError

_REASONS = {
    Reason.INVALID: (HTTPStatus.BAD_REQUEST, "invalid_value"),
    Reason.TOO_LONG: (HTTPStatus.BAD_REQUEST, "context_length_exceeded"),
    Reason.TOO_MANY: (HTTPStatus.TOO_MANY_REQUESTS, "rate_limit_exceeded"),
    Reason.STAGE_MISSING: (HTTPStatus.SERVICE_UNAVAILABLE, "stage_missing"),
    Reason.UNAVAILABLE: (HTTPStatus.SERVICE_UNAVAILABLE, "model_unavailable"),
    Reason.FAILED: (HTTPStatus.INTERNAL_SERVER_ERROR, "model_failed"),
    Reason.NOT_ALLOWED: (HTTPStatus.BAD_REQUEST, "unsupported_parameter"),
}


class ApiError(ValueError):
    """A request gets no answer, or no more of it.

    Args:
        message: one sentence for the user.
        code: for programs.
        param: the field of the request that is wrong.
        status: of HTTP.
    """

    def __init__(
        self, message: str, code: str = "invalid_value", param: str | None = None, status: int = HTTPStatus.BAD_REQUEST
    ) -> None:
        super().__init__(message)
        self.code = code
        self.param = param
        self.status = status

    @classmethod
    def because(cls, reason: Reason, message: str, param: str | None = None) -> ApiError:
        """Return the error for one of the reasons that the stages have, too."""
        status, code = _REASONS[reason]
        return cls(message, code, param, status)

    @classmethod
    def too_long(cls, length: str, context: int, param: str) -> ApiError:
        """Return the error for a prompt that does not fit. LangChain and LiteLLM recognise it by these words."""
        text = f"The prompt is too long: it has {length}, and this model's maximum context length is {context} tokens."
        return cls.because(Reason.TOO_LONG, text, param)

    @classmethod
    def of(cls, refusal: RefusedError) -> ApiError:
        """Return the error for a refusal by the stages."""
        return cls.because(refusal.reason, refusal.text)

    def to_dict(self) -> dict[str, Any]:
        """Return the body of the answer, or the last event of a stream."""
        if self.status == HTTPStatus.TOO_MANY_REQUESTS:
            kind = "rate_limit_error"
        else:
            kind = "server_error" if self.status >= HTTPStatus.INTERNAL_SERVER_ERROR else "invalid_request_error"
        return {"error": {"message": str(self), "type": kind, "param": self.param, "code": self.code}}
