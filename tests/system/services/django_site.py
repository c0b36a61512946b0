"""A Django site that knows nothing about the balancer. Only /up is answered for any Host."""

from django.conf import settings
from django.core.asgi import get_asgi_application
from django.http import HttpResponse
from django.urls import path


def health_middleware(get_response):
    """Middleware that answers /up before `CommonMiddleware` can reject the Host header."""
    return lambda request: HttpResponse("up") if request.path == "/up" else get_response(request)


settings.configure(
    ALLOWED_HOSTS=["shop.example.com"],
    MIDDLEWARE=[f"{__name__}.health_middleware", "django.middleware.common.CommonMiddleware"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="test",
)
urlpatterns = [path("", lambda _: HttpResponse("home"))]
asgi = get_asgi_application()
