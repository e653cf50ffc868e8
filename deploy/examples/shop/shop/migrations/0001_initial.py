from django.db import migrations, models

FIELDS = [
    ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
    ("item", models.TextField()),
    ("state", models.TextField(default="waiting")),
]


class Migration(migrations.Migration):
    initial = True
    operations = (migrations.CreateModel(name="Order", fields=FIELDS),)
